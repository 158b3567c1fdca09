"""The rounds that fit a model's scaling layers (`protocol.scales`, `protocol.added_scaling`). They take no step.

The fewer columns a round measures, the less noise each has. So a small or wide table is measured in groups, over more
rounds, and a column leaves the search once it is known. The last round writes the results into the layer's buffers.
"""

import math
from collections.abc import Mapping, Sequence
from functools import partial
from statistics import median

import numpy as np

from fedbucket.aggregator.strategies.decision import AggregationPlan, Inputs
from fedbucket.aggregator.strategies.mean import STRIPE_ELEMENTS
from fedbucket.aggregator.strategies.server_optimizers import Optimizer
from fedbucket.aggregator.strategies.stripes import Rule, Values, Workspace, locate_pieces
from fedbucket.aggregator.strategies.tuning.scale_estimates import (
    Estimate,
    equalise_scales,
    estimate_column,
    estimate_shared_scale,
)
from fedbucket.aggregator.strategies.tuning.statistics import compute_mean_noise_sd, read_mean_statistics
from fedbucket.protocol.added_scaling import (
    INPUT_KINDS,
    FirstLook,
    ScaleQuery,
    Size,
    has_target_scaling,
    is_for_targets,
    is_needed,
    list_added_layers,
)
from fedbucket.protocol.clipping import PHASE
from fedbucket.protocol.level import LEVEL, read_level
from fedbucket.protocol.scale_plan import start_next_search
from fedbucket.protocol.scales import BINS, SCALES, Column, ScaleSearch, StandardizeTensors, Status, list_scaling_layers
from fedbucket.protocol.settings.private_score import count_training_rounds
from fedbucket.protocol.weights import layout
from fedbucket.protocol.weights.file import Piece, WeightFile, read_all

_SMALL_SPREAD = 0.3
_MAX_REOPENED_COLUMNS = 256  # more would take many rounds


def advance_search(search: ScaleSearch, statistics: Values, noise_sd: float) -> ScaleSearch | list[Column]:
    """Return the next round's search or, at its end, all columns. `statistics` is the examples' mean."""
    factor = math.sqrt(len(search.measured))
    histograms = factor * statistics.reshape(-1, BINS)
    estimates = []
    for column, shares in zip(search.measured, histograms, strict=True):
        estimates.append(estimate_column(column, shares, factor * noise_sd))
    estimates = _share_scale(estimates, histograms, factor * noise_sd)

    queue = list(search.queue[len(estimates) :])
    queue += [estimate.column for estimate in estimates if not estimate.is_final]
    finished = [*search.finished, *(estimate.column for estimate in estimates if estimate.is_final)]
    if not queue or search.rounds_left == 1:
        return [_settle(column) for column in (*finished, *queue)]
    changes = {"queue": tuple(queue), "finished": tuple(finished), "rounds_left": search.rounds_left - 1}
    return search.model_copy(update=changes)


def plan_scale_round(inputs: Inputs, query: ScaleQuery, idle_optimizer: Optimizer | None = None) -> AggregationPlan:
    """Plan a round of the phase. A strategy with a state passes an optimizer that writes it, and takes no step.

    Raises:
        SumNormExceeded: the masked statistics are larger than honest clients can produce.
    """
    statistics = read_mean_statistics(inputs)
    noise_sd = compute_mean_noise_sd(inputs)
    buffers = _read_buffers(inputs.model)
    search = None
    if isinstance(query, FirstLook):
        buffers |= _mark_unused(buffers, query, statistics, noise_sd)
    elif isinstance(result := advance_search(query, statistics, noise_sd), ScaleSearch):
        search = result
    else:
        buffers |= _fill_buffers(
            inputs.model, buffers, query.layers, result, equalises=query.version > 1 and noise_sd > 0
        )
        buffers |= _reopen_inputs(buffers, query, result)
    search = search or start_next_search(buffers, noise_sd, count_training_rounds(inputs.settings))
    metadata = {SCALES: "", PHASE: ""}
    if search is not None:
        metadata = {SCALES: search.model_copy(update={"version": query.version}).model_dump_json()}
    level = read_level(inputs.model.layout.metadata)
    if level is not None and level.is_tentative and not has_target_scaling(buffers):
        metadata[LEVEL] = ""
    step = idle_optimizer.step if idle_optimizer else None  # it passes on the new values of buffers
    rule = Rule(partial(_replace_buffers, inputs.model, buffers), STRIPE_ELEMENTS, step)
    return AggregationPlan(rule, optimizer=idle_optimizer, metadata=metadata, takes_step=False)


def _share_scale(estimates: list[Estimate], histograms: Values, noise_sd: float) -> list[Estimate]:
    """Give the columns without a visible scale a common one, if they show one together."""
    faint = [number for number, estimate in enumerate(estimates) if estimate.column.scale is None]
    shared = estimate_shared_scale([histograms[number] for number in faint], noise_sd)
    if shared is None:
        return estimates
    result = list(estimates)
    for number in faint:
        changes = {"index": estimates[number].column.index, "status": Status.SHARED}
        result[number] = Estimate(shared.model_copy(update=changes), is_final=False)
    return result


def _settle(column: Column) -> Column:
    """Return a column with its final scale."""
    scale = column.scale or 1.0
    if column.status == Status.UNKNOWN:  # a nearly constant column must not be blown up
        scale = max(scale, min(1.0, abs(column.centre)))
    return column.model_copy(update={"scale": scale})


def _read_buffers(model: WeightFile) -> dict[str, Values]:
    """Return the tensors of all scaling layers."""
    tensors = model.layout.tensors
    names = [name for layer in list_scaling_layers(tensors) for name in StandardizeTensors.of(layer)]
    return {name: read_all(model, [Piece(name, 0, tensors[name].count)]) for name in names}


def _mark_unused(
    buffers: Mapping[str, Values], look: FirstLook, statistics: Values, noise_sd: float
) -> dict[str, Values]:
    """Return the new status of each layer that the first look has found needless."""
    factor = math.sqrt(len(look.layers))
    statuses = {}
    for layer, shares in zip(look.layers, factor * statistics.reshape(-1, len(Size)), strict=True):
        name = StandardizeTensors.of(layer).status
        if not is_needed(layer, len(buffers[name]), shares, factor * noise_sd):
            statuses[name] = np.full_like(buffers[name], Status.UNUSED)
    return statuses


def _reopen_inputs(buffers: Mapping[str, Values], search: ScaleSearch, columns: Sequence[Column]) -> dict[str, Values]:
    """Return the status that starts a search of the unused layers for inputs, if the targets have a small spread.

    Such inputs often have that spread too, as the past of a series does. The weights would have to grow by its inverse.
    """
    if not is_for_targets(search.layer) or median(column.scale or 1.0 for column in columns) > _SMALL_SPREAD:
        return {}
    names = [StandardizeTensors.of(layer).status for layer in list_added_layers(buffers, *INPUT_KINDS)]
    unused = [name for name in names if (buffers[name] == Status.UNUSED).all()]
    if sum(len(buffers[name]) for name in unused) > _MAX_REOPENED_COLUMNS:
        return {}
    return {name: np.full_like(buffers[name], Status.UNFITTED) for name in unused}


def _fill_buffers(
    model: WeightFile,
    buffers: Mapping[str, Values],
    layers: Sequence[str],
    columns: Sequence[Column],
    *,
    equalises: bool,
) -> dict[str, Values]:
    """Return the layers' tensors with the results of their search."""
    by_index = {column.index: column for column in columns}
    filled: dict[str, Values] = {}
    first_index = 0
    for layer in layers:
        names = StandardizeTensors.of(layer)
        values = np.stack([buffers[name] for name in names], axis=1)
        for number in range(len(values)):
            if column := by_index.get(first_index + number):
                values[number] = column.centre, column.scale, column.status
        if equalises and not is_for_targets(layer):
            searched = [number for number in range(len(values)) if first_index + number in by_index]
            values[searched, 1], values[searched, 2] = equalise_scales(values[searched, 1], values[searched, 2])
        largest = layout.LARGEST[model.layout.tensors[names.centre].dtype]
        filled |= dict(zip(names, values.clip(-largest, largest).T, strict=True))
        first_index += len(values)
    return filled


def _replace_buffers(model: WeightFile, buffers: Mapping[str, Values], pieces: Sequence[Piece], _: Workspace) -> Values:
    values = read_all(model, pieces)
    for piece, span in locate_pieces(pieces):
        if piece.name in buffers:
            values[span] = buffers[piece.name][piece.start : piece.start + piece.count]
    return values
