"""Choose the training function of a privacy mechanism, and refuse the models that its proof does not cover.

The `Mechanism` supplies the numbers (clip norm, noise multiplier, steps). `METHODS` maps it to the function that bounds
each example's contribution as the mechanism's proof assumes.
"""

from collections.abc import Callable, Mapping
from typing import Any

from torch.nn import Module

from fedbucket.client.privacy.mechanisms import Difference, Mechanism
from fedbucket.client.privacy.mechanisms.dp_sgd import DpSgdMechanism
from fedbucket.client.privacy.mechanisms.ornstein_uhlenbeck import OrnsteinUhlenbeckMechanism
from fedbucket.networks.pytorch.per_example.supported_layers import (
    require_no_batch_statistics,
    start_training,
)
from fedbucket.networks.pytorch.privacy.convex import require_convex_loss
from fedbucket.networks.pytorch.privacy.dp_sgd import train_dp_sgd
from fedbucket.networks.pytorch.privacy.one_step import train_ornstein_uhlenbeck
from fedbucket.networks.pytorch.privacy.private_examples import Examples
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.errors import UnsupportedModel
from fedbucket.protocol.settings import FederationSettings

Method = Callable[[Any, Module, Examples], Difference]
"""Returns local − global weights, which have example-level privacy once they have passed `mechanism.release`."""

METHODS: Mapping[type[Mechanism], Method] = {
    DpSgdMechanism: train_dp_sgd,
    OrnsteinUhlenbeckMechanism: train_ornstein_uhlenbeck,
}


def find_method(mechanism: Mechanism) -> Method:
    """Return a mechanism's training function; raises UnsupportedModel if it has none."""
    for mechanism_class, method in METHODS.items():
        if isinstance(mechanism, mechanism_class):
            return method
    raise UnsupportedModel(
        f'privacy.mechanism "{mechanism.privacy.mechanism}" cannot protect single examples of a PyTorch task: '
        'choose another mechanism, or unit = "client"'
    )


def sums_clipped_gradients(settings: FederationSettings) -> bool:
    """Return whether a federation trains by sums of clipped per-example gradients, which torchrun ranks can share."""
    guarantee = settings.guarantee
    if guarantee is None or guarantee.unit != "example":
        return False
    if guarantee.mechanism == "dp-sgd":
        return True
    return settings.train.local_epochs == 1  # Ornstein-Uhlenbeck training clips gradients only if it takes one step


def check_model_for_privacy(task: Task, module: Module, mechanism: Mechanism) -> None:
    """Raise UnsupportedModel for a model that the mechanism's privacy proof does not cover."""
    with task.blamed("model()"):  # reports an error in the task's code as a TaskError
        start_training(module, private=True)
        require_no_batch_statistics(module)
        if mechanism.privacy.unit != "example":
            return
        if find_method(mechanism) is train_ornstein_uhlenbeck and mechanism.settings.train.local_epochs > 1:
            require_convex_loss(module, task.has_own_loss)
