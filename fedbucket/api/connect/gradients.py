"""Compute the DP update of `Round.submit_gradients` from a script's per-example gradients. This needs only NumPy.

The script passes a gradient function, and fedbucket chooses the examples for each call. Each example appears at most
once, in a secret slot of a batch of fixed shape (`client.privacy.secret_slots`). Each gradient is clipped in float64.
`gradient_probe` tests the function first. The examples come as *columns*: arrays with one example per row, such as the
inputs and the targets.
"""

import logging
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.api.connect.agreed_model import require_template_shapes
from fedbucket.api.connect.gradient_frames import convert_frames, read_frames
from fedbucket.api.connect.gradient_function import GradientFunction, Gradients
from fedbucket.api.connect.gradient_probe import GradientProbe
from fedbucket.api.connect.trees import Arrays, flatten_tree, list_named_leaves
from fedbucket.client.assignment import Assignment
from fedbucket.client.privacy.bounded_step import INPUTS, TALLY, TALLY_SIZE, build_step, tally_norms
from fedbucket.client.privacy.disposable import Disposable
from fedbucket.client.privacy.noise import NoiseSource
from fedbucket.client.privacy.secret_slots import PADDING_SLOT, Slots, draw_round_slots, rounding_margin
from fedbucket.client.update import Learned
from fedbucket.networks.tasks.cells import Numbers
from fedbucket.networks.tasks.input_scale import LARGE_INPUTS, has_large_inputs
from fedbucket.networks.tasks.tensor_roles import list_trained, map_tied_names
from fedbucket.protocol.added_scaling import FirstLook, drop_idle_layers
from fedbucket.protocol.centres import Centres
from fedbucket.protocol.clipping import STATISTICS, count_statistics
from fedbucket.protocol.errors import TaskError, UnsupportedModel
from fedbucket.protocol.level import Level, read_level
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.scales import UNFITTABLE, ScaleSearch, StandardizeTensors, Status, list_scaling_layers
from fedbucket.protocol.settings import ClientEntry
from fedbucket.protocol.weights import layout

log = logging.getLogger(__name__)

DEFAULT_BATCH_SIZE = 64
_NUM_SEEDS = 2.0**32  # each slot gets a random unsigned 32-bit seed
_NUMERIC_KINDS = "biuf"  # NumPy's dtype kinds: Boolean, signed integer, unsigned integer and float


def take_step(
    assignment: Assignment,
    gradients: Gradients,
    examples: Any,
    like: Any,
    batch_size: int,
    uniforms: NoiseSource,
    probe: GradientProbe | None = None,
) -> Learned:
    """Return one gradient step on the round's sample of examples, before noise. See `Round.submit_gradients`.

    The step is u = −η/(qn) · Σ clip(gradient, C), with the learning rate η, the sampling probability q, the declared
    number of examples n and the clip norm C. `protocol.clipping` describes the update of self-tuning.
    """
    settings = assignment.settings
    mechanism = assignment.mechanism
    if mechanism is None or mechanism.privacy.mechanism != "ornstein-uhlenbeck":
        raise TaskError(
            f'submit_gradients() needs mechanism = "ornstein-uhlenbeck", and {settings.name} has '
            f'"{settings.privacy.mechanism}": use round.train(). Nothing was charged or sent'
        )
    if not isinstance(batch_size, int) or batch_size < 1:
        raise TaskError(f"batch_size: expected a whole number of at least 1, got {batch_size!r}")
    clipping = assignment.clipping
    centres = clipping.query
    is_look = isinstance(centres, FirstLook)
    weights = {name: array.copy() for name, array in drop_idle_layers(layout.load(assignment.model)).items()}
    if isinstance(centres, ScaleSearch) or (is_look and _has_unfitted_layer(weights)):
        raise UnsupportedModel(UNFITTABLE)
    declared = mechanism.entry.examples
    columns, frames = read_examples(examples)
    num_examples = count_examples(columns, declared)
    if assignment.is_first:
        _warn_of_examples(columns, num_examples, mechanism.entry)

    require_template_shapes(like, weights)
    trained = list_trained(settings, weights)
    tied = map_tied_names(settings, weights)
    if assignment.is_first:
        _warn_of_empty_rounds(assignment)
    # An empty first look leaves added scaling unused. The function shows no residuals for a level round.
    if assignment.is_scoring or isinstance(centres, FirstLook | Level):
        zeros = {name: np.zeros(weights[name].shape) for name in trained}
        statistics = np.zeros(count_statistics(settings, layout.layout_of(assignment.model)))
        return Learned(Disposable({**zeros, STATISTICS: statistics}), tied=tied)
    function = GradientFunction(gradients, like, examples, trained, tied, batch_size)
    columns = convert_frames(function, weights, columns, frames, should_warn=assignment.is_first)
    sampling_probability = mechanism.privacy.round_sampling_rate
    slots = draw_round_slots(num_examples, declared, sampling_probability, uniforms)
    tally = np.zeros(TALLY_SIZE) if settings.is_self_tuning else None
    probe = probe or GradientProbe()
    # On synthetic examples, the probe looks for gradients that depend on other examples or on earlier calls.
    with probe.watch(function, weights, columns):
        total = sum_clipped(function, weights, columns, slots, clipping.norm, uniforms, tally, centres)

    sums = _split_sum(total, {name: weights[name] for name in trained})
    if tally is not None:
        sums[TALLY] = tally
    if centres is not None:  # the layers' inputs are hidden in the script, so only other sites can move the centres
        sums[INPUTS] = np.zeros(centres.size)
    rate = settings.train.learning_rate / (sampling_probability * declared)
    step = build_step(Disposable(sums), clipping, rate, len(slots))
    return Learned(Disposable(step), tied=tied)


def _split_sum(total: NDArray[np.float64], trained: Arrays) -> Arrays:
    """Cut the flat sum into one part per trained tensor."""
    ends = np.cumsum([weight.size for weight in trained.values()])
    parts = np.split(total, ends[:-1])
    return {name: part.reshape(trained[name].shape) for name, part in zip(trained, parts, strict=True)}


def _warn_of_examples(columns: Arrays, num_examples: int, entry: ClientEntry) -> None:
    has_far_fewer = not entry.fits(num_examples)  # `count_examples` has already refused too many
    if has_far_fewer:
        notice = Notice("data-doubt", f"{entry.examples} examples are declared, but there are only {num_examples}")
        log.warning("%s", notice.line)
    likely_inputs = [column for column in columns.values() if column.size > len(column)]  # a target is one number
    if has_large_inputs(likely_inputs):
        log.warning("%s", Notice("data-doubt", LARGE_INPUTS).line)


def _warn_of_empty_rounds(assignment: Assignment) -> None:
    if assignment.settings.metrics.private_score:
        log.warning("%s", Notice("no-evaluation", "submit_gradients() adds only noise to the study's score").line)
    level = read_level(layout.layout_of(assignment.model).metadata)
    if level is not None and not level.is_tentative:
        sentence = "submit_gradients() adds only noise to the rounds that correct the model's total"
        log.warning("%s", Notice("unchecked-fit", sentence, remedy="round.train() takes part in them").line)


def _has_unfitted_layer(weights: Arrays) -> bool:
    statuses = [weights[StandardizeTensors.of(layer).status] for layer in list_scaling_layers(weights)]
    return any((status == Status.UNFITTED).any() for status in statuses)


def read_examples(examples: Any) -> tuple[Arrays, dict[str, Numbers]]:
    """Return the arrays of a tuple or dict by name, and those among them that were frames or series.

    Raises:
        TaskError: an array does not hold numbers along a first axis.
    """
    expected = "examples: expected a tuple or dict of numeric arrays with one example per row, such as (x, y)"
    if not isinstance(examples, tuple | dict):
        raise TaskError(f"{expected}, got {type(examples).__name__}")
    frames = read_frames(examples)
    leaves = dict(list_named_leaves(examples)) | {name: frame.values for name, frame in frames.items()}
    columns = flatten_tree(leaves if frames else examples)
    has_scalar = any(column.ndim == 0 for column in columns.values())
    are_numeric = all(column.dtype.kind in _NUMERIC_KINDS for column in columns.values())
    if not columns or has_scalar or not are_numeric:
        raise TaskError(f"{expected}. Convert lists with numpy.array, and encode text as numbers")
    return columns, frames


def count_examples(columns: Arrays, declared: int) -> int:
    """Return the arrays' length; raises TaskError if their lengths differ, or exceed the `declared` number."""
    lengths = sorted({len(column) for column in columns.values()})
    if len(lengths) > 1:
        raise TaskError(f"examples: expected arrays of one length, got lengths {lengths}. Nothing was charged or sent")
    if lengths[0] > declared:
        raise TaskError(
            f"examples: expected at most the {declared} declared examples, got {lengths[0]}: ask the coordinator for "
            "a study that declares more. Nothing was charged or sent"
        )
    return lengths[0]


def sum_clipped(
    function: GradientFunction,
    weights: Arrays,
    columns: Arrays,
    slots: Slots,
    clip_norm: float,
    uniforms: NoiseSource,
    tally: NDArray[np.float64] | None = None,
    centres: Centres | None = None,
) -> NDArray[np.float64]:
    """Return the flat sum of the examples' clipped gradients. A non-finite gradient is replaced by 0.

    Args:
        slots: for each slot, the index of its example in `columns`, or `PADDING_SLOT` if the slot is empty.
        tally: with self-tuning, the tally to which the norms are added (`client.privacy.bounded_step`).
        centres: the coordinates in which the gradients are clipped and summed.
    """
    batch_size = function.batch_size
    padding = -len(slots) % batch_size  # up to a whole number of batches
    slots = np.pad(slots, (0, padding), constant_values=PADDING_SLOT)
    dimension = sum(weights[name].size for name in function.trained)
    # Clip slightly below the agreed norm, so that rounding errors cannot exceed the sensitivity.
    max_norm = clip_norm * (1 - rounding_margin(len(slots), dimension))
    total = np.zeros(dimension)
    num_non_finite = 0
    for batch_slots in slots.reshape(-1, batch_size):
        seeds = (uniforms(batch_size) * _NUM_SEEDS).astype(np.uint32)
        gradients = function.compute_or_nan(weights, _fill_batch(columns, batch_slots), seeds)
        with np.errstate(all="ignore"):
            if centres is not None:
                _centre_gradients(gradients, {name: weights[name].size for name in function.trained}, centres)
            norms = np.sqrt(np.einsum("ij,ij->i", gradients, gradients))  # each row's L2 norm
        is_example = batch_slots != PADDING_SLOT
        is_counted = is_example & np.isfinite(norms)
        num_non_finite += int(np.count_nonzero(is_example & ~is_counted))
        gradients[~is_counted] = 0
        norms[~is_counted] = 0
        with np.errstate(all="ignore"):  # a script's np.seterr must not turn an underflow into a failure
            clipping_factors = max_norm / np.maximum(norms, max_norm)
            total += clipping_factors @ gradients
            if tally is not None:
                tally += tally_norms(norms[is_counted], max_norm)

    if num_non_finite:
        message = f"{num_non_finite} examples were left out, because their gradients are not finite: look for NaN"
        log.warning("%s", Notice("rows-left-out", message).line)
    return total


def _centre_gradients(gradients: NDArray[np.float64], sizes: dict[str, int], centres: Centres) -> None:
    """Subtract gμᵀ from each centred weight's gradient, in place, where g is the gradient of its bias."""
    ends = np.cumsum(list(sizes.values()))
    parts = dict(zip(sizes, np.split(gradients, ends[:-1], axis=1), strict=True))
    for layer in centres.layers:
        if layer.weight in parts and layer.bias in parts:
            outer_products = parts[layer.bias][:, :, None] * np.array(layer.centre)
            parts[layer.weight] -= outer_products.reshape(len(gradients), -1)


def _fill_batch(columns: Arrays, batch_slots: Slots) -> Arrays:
    """Return a batch with each example in its slot, and zeros as padding."""
    is_example = batch_slots != PADDING_SLOT
    batch = {}
    for name, column in columns.items():
        batch[name] = np.zeros((len(batch_slots), *column.shape[1:]), column.dtype)
        batch[name][is_example] = column[batch_slots[is_example]]
    return batch
