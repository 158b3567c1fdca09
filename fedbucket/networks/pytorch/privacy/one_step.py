"""The default private method: one full-batch step of clipped gradients per round.

    u = −η(1/n) Σ clip(∇ℓ_i, C)

`per_example.clipped_sum` clips and adds the gradients. This update has no noise yet: `client.update` charges the round,
and the Ornstein-Uhlenbeck mechanism then adds the noise (`client.privacy.ou`).

An example's *slot* is its position in a padded batch. Rounding errors depend on that position, so slots are random and
secret (see `per_example.slots`).
"""

from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn import Module

from fedbucket.client.checkpoints import NO_CHECKPOINTS, Checkpointer
from fedbucket.client.privacy.bounded_step import build_step
from fedbucket.client.privacy.disposable import Disposable
from fedbucket.client.privacy.mechanisms import Difference
from fedbucket.client.privacy.mechanisms.ornstein_uhlenbeck import OrnsteinUhlenbeckMechanism
from fedbucket.client.privacy.secret_slots import Slots, draw_round_slots
from fedbucket.networks.pytorch.data.structures import join_rows
from fedbucket.networks.pytorch.per_example.clipped_sum import warn_of_zeroed_examples
from fedbucket.networks.pytorch.per_example.layer_hooks import Loss
from fedbucket.networks.pytorch.per_example.lazy_rows import LazyRows, count_examples, split_stacked
from fedbucket.networks.pytorch.per_example.path_choice import OwnModel
from fedbucket.networks.pytorch.per_example.row_sums import Divide, bind_rows
from fedbucket.networks.pytorch.privacy.convex import full_batch_steps
from fedbucket.networks.pytorch.privacy.private_examples import Examples, require_at_most_declared
from fedbucket.networks.pytorch.privacy.row_digest import digest_rows
from fedbucket.protocol.clipping import (
    Clipping,
    InputQuery,
    Phase,
)
from fedbucket.protocol.errors import UnsupportedModel
from fedbucket.protocol.privacy.checks import (
    require_positive,
    require_positive_integer,
)


def train_ornstein_uhlenbeck(mechanism: OrnsteinUhlenbeckMechanism, module: Module, examples: Examples) -> Difference:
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


def one_step(
    model: nn.Module,
    loss: Loss,
    inputs: Tensor | LazyRows,
    targets: Tensor | None,
    *,
    learning_rate: float,
    clip_norm: float,
    declared_examples: int,
    slots: Slots,
    micro_batch: int | None = None,
    checkpointer: Checkpointer = NO_CHECKPOINTS,
    own_model: OwnModel | None = None,
    distribute_sums: Divide | None = None,
    phase: Phase | None = None,
    query: InputQuery | None = None,
) -> dict[str, NDArray[np.float64]]:
    """Return the update u = −η(1/n)Σ clip(∇ℓ_i, C) by parameter name, in float64. The caller must still add noise.

    Its sensitivity is `protocol.privacy.sensitivity.one_step_sensitivity`, provided that each example common to two
    neighbouring data sets has the same slot in both. Production draws the slots with `draw_round_slots`. The model is
    not changed. A checkpoint can be saved after each micro-batch, and a resumed sum gives the same bytes.

    With a `phase`, the update is that of self-tuning (`protocol.clipping`), and has the sensitivity of C = 1.
    A `query` then adds the statistics of the layers' inputs.

    Raises:
        UnsupportedModel: a layer keeps statistics of the batch, or nothing is to be trained.
        ValueError: more examples than were declared, or a number out of its range.
    """
    learning_rate = require_positive("learning_rate", learning_rate)
    example_count = require_positive_integer("declared_examples", declared_examples)
    rate_per_example = learning_rate / example_count
    require_at_most_declared(inputs, declared_examples)
    local_sums = bind_rows(
        model, loss, clip_norm, micro_batch, inputs, targets, own_model, with_tally=phase is not None, query=query
    )
    sum_clipped = distribute_sums(local_sums) if distribute_sums else local_sums
    # `slots` holds the index of each slot's example. With None for the sample, these indices refer to all rows.
    clipped_sums = sum_clipped(None, slots, checkpointer).tensors
    arrays = {name: total.cpu().numpy() for name, total in clipped_sums.items()}
    return build_step(Disposable(arrays), Clipping(clip_norm, phase, query), rate_per_example, len(slots))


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
