"""Train a PyTorch model with example-level privacy, in the way that the study's privacy mechanism requires.

The `Mechanism` supplies the numbers (clip norm, noise multiplier, steps). `METHODS` maps it to the training function
that bounds each example's contribution as the mechanism's proof assumes.
"""

import random  # noqa: TID251 - only its state is set, for the task's own code
from collections.abc import Callable, Iterator, Mapping, Sequence, Sized
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor
from torch.nn import Module
from torch.utils.data import Dataset

from fedbucket.client.checkpoints import NO_CHECKPOINTS, Checkpointer
from fedbucket.client.privacy.mechanisms import Difference, Mechanism
from fedbucket.client.privacy.mechanisms.dp_sgd import DpSgdMechanism
from fedbucket.client.privacy.mechanisms.ornstein_uhlenbeck import OrnsteinUhlenbeckMechanism
from fedbucket.client.privacy.noise import NoiseSource
from fedbucket.client.privacy.secret_slots import draw_round_slots
from fedbucket.networks.pytorch.checks.examples import NoExamples
from fedbucket.networks.pytorch.data.collation import stacks_private_rows
from fedbucket.networks.pytorch.data.object_graph import PLAIN_TYPES, walk_objects
from fedbucket.networks.pytorch.data.structures import join_rows, list_leaves, list_tensors, map_tensors
from fedbucket.networks.pytorch.generators import keep_generators, keep_states, seed_each
from fedbucket.networks.pytorch.held_generators import find_generators, reseed_secretly
from fedbucket.networks.pytorch.per_example.clipped_sum import warn_of_zeroed_examples
from fedbucket.networks.pytorch.per_example.general_path import Unloadable
from fedbucket.networks.pytorch.per_example.layer_hooks import Loss
from fedbucket.networks.pytorch.per_example.lazy_rows import Divide, LazyRows, count_examples, split_stacked
from fedbucket.networks.pytorch.per_example.path_choice import OwnModel
from fedbucket.networks.pytorch.per_example.row_loading import lazy_rows, stack_examples
from fedbucket.networks.pytorch.per_example.supported_layers import (
    require_no_batch_statistics,
    start_training,
)
from fedbucket.networks.pytorch.privacy.convex import full_batch_steps, require_convex_loss
from fedbucket.networks.pytorch.privacy.private_steps import DpSgd, dp_sgd, one_step
from fedbucket.networks.pytorch.task import Task
from fedbucket.networks.pytorch.training import digest
from fedbucket.protocol.clipping import (
    Clipping,
)
from fedbucket.protocol.errors import UnsupportedModel
from fedbucket.protocol.settings import FederationSettings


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


Method = Callable[[Any, Module, Examples], Difference]


def train_privately(mechanism: Mechanism, module: Module, examples: Examples) -> Difference:
    """Return local − global weights. The result has example-level privacy once it has passed `mechanism.release`.

    Raises:
        UnsupportedModel: the mechanism's privacy proof does not cover the model or its data.
        TrainingPaused, RoundClosed: from `examples.checkpointer`.
    """
    method = _find_method(mechanism)
    reseed_held_generators(module, examples.loss, examples.inputs, examples.uniforms)
    return method(mechanism, module, examples)


def reseed_held_generators(module: Module, loss: Loss, inputs: Tensor | LazyRows, uniforms: NoiseSource) -> None:
    """Make the draws of the model's, the loss's and the rows' own generators secret, like those of the global ones."""
    reseed_secretly(find_generators(module, loss, _list_sources(inputs)), uniforms)


def _list_sources(inputs: Tensor | LazyRows) -> tuple[Any, ...]:
    return inputs.sources if isinstance(inputs, LazyRows) else ()


def sums_clipped_gradients(settings: FederationSettings) -> bool:
    """Return whether a federation trains by sums of clipped per-example gradients, which torchrun ranks can share."""
    guarantee = settings.guarantee
    if guarantee is None or guarantee.unit != "example":
        return False
    if guarantee.mechanism == "dp-sgd":
        return True
    return settings.train.local_epochs == 1  # Ornstein-Uhlenbeck training clips gradients only if it takes one step


def private_rows(
    task: Task, dataset: Dataset[Any], device: str, micro_batch: int | None
) -> tuple[Tensor | LazyRows, Tensor | None]:
    """Return the inputs and targets of `Examples`. Rows are stacked only if they are already in memory."""
    count = 0 if isinstance(dataset, NoExamples) else len(cast(Sized, dataset))
    if not stacks_private_rows(task, dataset):
        return replace(lazy_rows(task, dataset, device, micro_batch), count=count), None
    inputs, targets = map_tensors(lambda tensor: tensor[:count].to(device), stack_examples(task, dataset))
    return inputs, targets


def check_model_for_privacy(task: Task, module: Module, mechanism: Mechanism) -> None:
    """Raise UnsupportedModel for a model that the mechanism's privacy proof does not cover."""
    with task.blamed("model()"):  # reports an error in the task's code as a TaskError
        start_training(module, private=True)
        require_no_batch_statistics(module)
        if mechanism.privacy.unit != "example":
            return
        if _find_method(mechanism) is _train_ornstein_uhlenbeck and mechanism.settings.train.local_epochs > 1:
            require_convex_loss(module, task.has_own_loss)


def _find_method(mechanism: Mechanism) -> Method:
    for mechanism_class, method in METHODS.items():
        if isinstance(mechanism, mechanism_class):
            return method
    raise UnsupportedModel(
        f'privacy.mechanism "{mechanism.privacy.mechanism}" cannot protect single examples of a PyTorch task: '
        'choose another mechanism, or unit = "client"'
    )


def _train_dp_sgd(mechanism: DpSgdMechanism, module: Module, examples: Examples) -> Difference:
    """Take a round's steps of DP-SGD, each with its own secret sample and noise."""
    train = mechanism.settings.train.for_round(examples.round, mechanism.settings.rounds)
    hyperparameters = DpSgd(
        clip_norm=mechanism.privacy.clip_norm,
        noise_multiplier=mechanism.event.noise_multiplier,
        sampling_probability=mechanism.event.sampling_probability,
        steps=mechanism.event.steps,
        learning_rate=train.learning_rate,
        declared_examples=mechanism.entry.examples,
        optimizer=train.optimizer,
        momentum=train.momentum,
        proximal_mu=train.proximal_mu,
        micro_batch=examples.micro_batch,
        weight_decay=train.weight_decay,
    )
    return dp_sgd(
        module,
        examples.loss,
        examples.inputs,
        examples.targets,
        hyperparameters,
        normals=examples.normals,
        uniforms=examples.uniforms,
        checkpointer=examples.checkpointer,
        own_model=examples.own_model,
        distribute_sums=examples.distribute_sums,
    )


def _train_ornstein_uhlenbeck(mechanism: OrnsteinUhlenbeckMechanism, module: Module, examples: Examples) -> Difference:
    """Return an update without noise, which the mechanism adds on release.

    With one local epoch, this is a single clipped step on all rows, or on a secret sample of them. More epochs are
    full-batch steps, which need a convex model.
    """
    train = mechanism.settings.train
    declared = mechanism.entry.examples
    if train.local_epochs > 1:
        inputs, targets = _stack_rows(examples.inputs, examples.targets, width=module.get_parameter("weight").shape[1])
        return full_batch_steps(
            module,
            inputs,
            targets,
            learning_rate=train.learning_rate,
            steps=train.local_epochs,
            declared=declared,
            checkpointer=examples.checkpointer,
        )

    sampling_probability = mechanism.privacy.round_sampling_rate
    # A slot is a secret position in the batches. It holds the index of a row, or padding.
    row_by_slot = draw_round_slots(count_examples(examples.inputs), declared, sampling_probability, examples.uniforms)
    clipping = examples.clipping or Clipping(mechanism.privacy.clip_norm)
    return one_step(
        module,
        examples.loss,
        examples.inputs,
        examples.targets,
        # `one_step` divides by the declared number n. Dividing by the sampling probability q too makes the divisor qn,
        # the sample's expected size. Its real size is private, and must not be used.
        learning_rate=train.learning_rate / sampling_probability,
        clip_norm=clipping.norm,
        phase=clipping.phase,
        query=clipping.query,
        declared_examples=declared,
        slots=row_by_slot,
        micro_batch=examples.micro_batch,
        checkpointer=_bind_checkpoints_to_rows(examples, is_sampled=sampling_probability < 1),
        own_model=examples.own_model,
        distribute_sums=examples.distribute_sums,
    )


def _bind_checkpoints_to_rows(examples: Examples, *, is_sampled: bool) -> Checkpointer:
    """Return checkpoints that can be resumed only with the same rows in the same order.

    Otherwise a row whose index has changed could be added to the sum both before and after the interruption.
    """
    if examples.checkpointer is NO_CHECKPOINTS:
        return NO_CHECKPOINTS
    if examples.sha256:
        return examples.checkpointer.with_identity(data_sha256=examples.sha256)
    compute_digest = partial(digest_rows, examples.inputs, examples.targets)
    # Defer the digest until a checkpoint needs it. For a sample, reading all rows can cost more than the step.
    is_in_memory = not isinstance(examples.inputs, LazyRows)  # such rows cannot change in the meantime
    if is_sampled or is_in_memory:
        return examples.checkpointer.with_identity(data_sha256=compute_digest)
    return examples.checkpointer.with_identity(data_sha256=compute_digest())


def digest_rows(inputs: Tensor | LazyRows, targets: Tensor | None) -> str:
    """Return the SHA-256 of all rows. Random augmentation gets a fixed seed, so that the digest is reproducible."""
    with _fixed_randomness(find_generators(_list_sources(inputs))):
        return digest(_stream_tensors(inputs, targets))


@contextmanager
def _fixed_randomness(held_generators: Sequence[Any]) -> Iterator[None]:
    """Seed the generators that a data set may draw from, and restore their secret states afterwards."""
    with keep_generators(), keep_states(held_generators):
        for generator in held_generators:  # one seed for all, because processes may find them in different orders
            seed_each([generator], b"digest")
        torch.default_generator.manual_seed(0)
        random.seed(0)
        np.random.seed(0)  # noqa: TID251
        yield


def _stream_tensors(inputs: Tensor | LazyRows, targets: Tensor | None) -> Iterator[Tensor]:
    """Yield the content of all rows as tensors for hashing. Lazy rows are loaded one at a time."""
    if not isinstance(inputs, LazyRows):
        yield from list_tensors((inputs, targets))
        return
    for index in range(len(inputs)):
        row = inputs.read(index)
        if isinstance(row[0], Unloadable):  # its message can differ between processes, as a memory address does
            yield _bytes_to_tensor(b"unloadable,")
            continue
        for leaf in list_leaves(row):
            parts = [leaf] if isinstance(leaf, Tensor) else walk_objects(leaf)
            for part in parts:
                yield from _encode_part(part)


def _encode_part(part: Any) -> list[Tensor]:
    """Return flat tensors that hold the content of a tensor, an array or a plain value; none for a container."""
    if isinstance(part, Tensor) and part.layout != torch.strided:  # a sparse tensor
        entries = part.to_sparse().coalesce()
        return [torch.tensor(part.shape), entries.indices().reshape(-1), entries.values().reshape(-1)]
    if isinstance(part, Tensor):
        return [torch.tensor(part.shape), part.reshape(-1)]
    if isinstance(part, np.ndarray | np.generic):
        return [_bytes_to_tensor(ascii(part.shape).encode() + part.tobytes())]
    if type(part) in PLAIN_TYPES:
        return [_bytes_to_tensor(f"{part!a},".encode())]
    return []


def _bytes_to_tensor(content: bytes) -> Tensor:
    return torch.frombuffer(bytearray(content), dtype=torch.uint8)


def _stack_rows(inputs: Tensor | LazyRows, targets: Tensor | None, width: int) -> tuple[Tensor, Tensor]:
    """Return the inputs and the targets as two tensors, as `full_batch_steps` needs them. An odd row counts as 0."""
    if isinstance(inputs, Tensor) and isinstance(targets, Tensor):
        return inputs, targets
    if not isinstance(inputs, LazyRows):
        inputs = split_stacked(inputs, targets)
    rows = [inputs.load(index) for index in range(max(1, len(inputs)))]  # `NoExamples` shows the shapes
    fitting = [(row.double(), label.long()) for row, label in rows if _is_row_with_label(row, label, width)]
    if not fitting:
        raise UnsupportedModel(
            f"train.local_epochs: with more than 1, each input must be one tensor of {width} numbers, and each target "
            "one class"
        )
    warn_of_zeroed_examples(len(rows) - len(fitting), len(rows))
    stacked_inputs, stacked_targets = join_rows(fitting)
    return stacked_inputs[: len(inputs)], stacked_targets[: len(inputs)]


def _is_row_with_label(row: Any, label: Any, width: int) -> bool:
    if not isinstance(row, Tensor) or not isinstance(label, Tensor):
        return False
    return row.shape == (1, width) and label.shape == (1,) and not label.is_floating_point()


METHODS: Mapping[type[Mechanism], Method] = {
    DpSgdMechanism: _train_dp_sgd,
    OrnsteinUhlenbeckMechanism: _train_ornstein_uhlenbeck,
}
