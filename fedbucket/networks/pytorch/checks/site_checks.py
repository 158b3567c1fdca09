"""Run all preflight checks of a PyTorch task at one site.

A model's *base* is its frozen weights, such as a pretrained network under a trainable adapter. `NoExamples` is the
placeholder data set of a site whose table is empty. The checks that need real rows skip it.
"""

from collections.abc import Sized
from typing import Any, cast

from torch.nn import Module
from torch.utils.data import Dataset

from fedbucket.client.preflight import PreflightResult
from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.networks.pytorch.checks.broadcast_check import require_paired_loss
from fedbucket.networks.pytorch.checks.data_checks import describe_common_mismatch, describe_mismatch
from fedbucket.networks.pytorch.checks.examples import NoExamples, list_data_warnings, require_stable_split
from fedbucket.networks.pytorch.checks.model_checks import check_declared_rows
from fedbucket.networks.pytorch.checks.preflight import check_order, check_own_training, check_rows, check_task
from fedbucket.networks.pytorch.model_weights.frozen_weights import list_frozen
from fedbucket.networks.pytorch.model_weights.tensor_digests import digest_of
from fedbucket.networks.pytorch.peft.peft_export import warn_of_failing_export
from fedbucket.networks.pytorch.peft.peft_models import has_adapter
from fedbucket.networks.pytorch.privacy.batch_norm import convert_batch_norms
from fedbucket.networks.pytorch.privacy.methods import check_model_for_privacy
from fedbucket.networks.pytorch.user_task.task import Task, take_first
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.settings import ClientSettings, FederationSettings


def check_site(
    task: Task, source: str, examples: Dataset[Any] | None, settings: FederationSettings, client: ClientSettings
) -> PreflightResult:
    """Return the notes on a task and a description of its model; raises TaskError if it cannot be trained.

    Args:
        examples: all training examples; None if the task has its own train().
    """
    if examples is not None:
        # This detects a task that carries state from one example to the next. It must run first: another check could
        # initialise such state permanently with a real row, and this check would then see no change.
        check_order(task, examples, settings, client.device)

    module = task.model(seed=0)
    shapes = {name: tuple(tensor.shape) for name, tensor in module.state_dict().items()}
    base_digest = _digest_base(module)  # computed now, because a forward pass could change the model's tensors
    notes = []
    if examples is not None:
        notes += _check_examples(task, module, source, examples, settings, client)
    is_adapted = has_adapter(module)
    del module  # free its memory, because the base may be large and the other checks build their own models

    if examples is None:
        notes += check_own_training(task, source, settings)
    else:
        notes += _try_training(task, examples, settings, client)
    if is_adapted:
        batch_norm = settings.train.batch_norm if settings.uses_dp else None  # batch norms are converted only for DP
        notes += warn_of_failing_export(task, batch_norm)
    return PreflightResult(notes, shapes, base_digest)


def _digest_base(module: Module) -> str | None:
    base = list_frozen(module)
    return digest_of(base) if base else None


def _check_examples(
    task: Task,
    module: Module,
    source: str,
    examples: Dataset[Any],
    settings: FederationSettings,
    client: ClientSettings,
) -> list[str]:
    """Return warnings about the examples; raise TaskError if they, the model and the study do not suit each other."""
    describe = describe_common_mismatch if settings.protects_examples else describe_mismatch
    mismatch = describe(task, module, examples, client.device)
    if mismatch:
        raise TaskError(mismatch)
    if not isinstance(examples, NoExamples):
        require_stable_split(task, source, examples)
    check_declared_rows(task, len(cast(Sized, examples)), settings, client.id)
    notes = list_data_warnings(task, source, examples, settings, settings.declared(client.id))

    mechanism = mechanism_of(settings, client.id)
    if mechanism is not None:  # the study uses differential privacy (DP)
        convert_batch_norms(module, settings.train.batch_norm, settings.strategy.pretrained)
        check_model_for_privacy(task, module, mechanism)
    if not settings.protects_examples:  # otherwise each example is a batch, in which nothing can broadcast
        require_paired_loss(task, module, examples, client.device)
    return notes


def _try_training(
    task: Task, examples: Dataset[Any], settings: FederationSettings, client: ClientSettings
) -> list[str]:
    """Return the notes from a trial on a synthetic row and, with DP, from one on a sample of the real rows."""
    notes = check_task(task, examples, settings, client.device)
    if isinstance(examples, NoExamples):
        return notes
    # Training uses at most as many examples as the study's settings declare for this site.
    declared_examples = take_first(examples, settings.declared(client.id).examples)
    return notes + check_rows(task, declared_examples, settings, client)
