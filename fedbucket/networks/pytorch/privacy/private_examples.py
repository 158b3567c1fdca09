"""The examples of private training, with the loss, the randomness and the checkpoints that go with them."""

from collections.abc import Sized
from dataclasses import dataclass, replace
from typing import Any, cast

from torch import Tensor
from torch.utils.data import Dataset

from fedbucket.client.checkpoints import Checkpointer
from fedbucket.client.privacy.noise import NoiseSource
from fedbucket.networks.pytorch.checks.examples import NoExamples
from fedbucket.networks.pytorch.data.collation import stacks_private_rows
from fedbucket.networks.pytorch.data.structures import map_tensors
from fedbucket.networks.pytorch.per_example.layer_hooks import Loss
from fedbucket.networks.pytorch.per_example.lazy_rows import LazyRows, count_examples
from fedbucket.networks.pytorch.per_example.path_choice import OwnModel
from fedbucket.networks.pytorch.per_example.row_loading import lazy_rows, stack_examples
from fedbucket.networks.pytorch.per_example.row_sums import Divide
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.clipping import (
    Clipping,
)


@dataclass(frozen=True)
class Examples:
    """The inputs of private training other than the model: the examples, the loss, randomness and checkpoints.

    Attributes:
        inputs, targets: shapes (n, …), perhaps in tuples or dicts, on the model's device; or lazy rows and None.
        loss: loss(output, target) of a batch.
        micro_batch: how many examples are held at a time; None to derive it from the model.
        normals: standard normals for noise.
        uniforms: uniforms on [0, 1) for secret samples.
        checkpointer: the checkpoints that training resumes from.
        round: the round's number, which sets the learning rate.
        own_model: the model before the global weights are loaded. It is run on synthetic rows to decide whether
            per-example gradients are computed in batches or one at a time.
        distribute_sums: spreads each clipped sum over torchrun's processes (ranks); None in a single process.
        sha256: the result of `digest_rows`, if it is already known.
        clipping: the clip norm and the phase of a one-step round; None for the clip norm in the settings.
    """

    inputs: Tensor | LazyRows
    targets: Tensor | None
    loss: Loss
    micro_batch: int | None
    normals: NoiseSource
    uniforms: NoiseSource
    checkpointer: Checkpointer
    round: int = 0
    own_model: OwnModel | None = None
    distribute_sums: Divide | None = None
    sha256: str | None = None
    clipping: Clipping | None = None


def private_rows(
    task: Task, dataset: Dataset[Any], device: str, micro_batch: int | None
) -> tuple[Tensor | LazyRows, Tensor | None]:
    """Return the inputs and targets of `Examples`. Rows are stacked only if they are already in memory."""
    count = 0 if isinstance(dataset, NoExamples) else len(cast(Sized, dataset))
    if not stacks_private_rows(task, dataset):
        return replace(lazy_rows(task, dataset, device, micro_batch), count=count), None
    inputs, targets = map_tensors(lambda tensor: tensor[:count].to(device), stack_examples(task, dataset))
    return inputs, targets


def require_at_most_declared(inputs: Tensor | LazyRows, declared_examples: int) -> None:
    """Raise ValueError if there are more examples than the public limit."""
    if count_examples(inputs) > declared_examples:
        raise ValueError(f"inputs: expected at most the {declared_examples} declared examples, got more")
