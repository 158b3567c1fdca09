"""Tabulate an additive model's effects for display: a curve per column, and a heat map per pairwise interaction.

The model stores a column's effect at its *nodes*: the knots of a numeric column or the levels of a category, plus a
last node for missing or unlisted values. `mass` is the estimated number of training rows at each node.
"""

from collections.abc import Collection

import numpy as np

from fedbucket.learners.prediction.hidden_ranges import ZERO_WIDTH, is_hidden, snap_to_zero
from fedbucket.protocol.settings import Category
from fedbucket.table_models.additive.model import AdditiveModel, Pair
from fedbucket.table_models.additive.nodes import KNOTS, Term
from fedbucket.table_models.evaluation.column_effects import Effect, PairEffect
from fedbucket.tables.rows.encoding import Floats

_HEAT_MAP_QUANTILES = 10  # the maximum number of points on a numeric axis of a heat map
_HEAT_MAP_LEVELS = 16  # the maximum number of levels on a categorical axis
_MAX_ROUNDING_STEP = 1.5  # in multiples of the median gap between the points of a heat map's axis
_MAX_DECIMALS = 20
_TAIL_SHARE = 0.01  # the share of the rows that is left out at each end of a curve
_DOUBTFUL_ROWS = 400  # this many estimated rows at either end of a column may be only noise
_MAX_DOUBTFUL_SHARE = 0.25  # the rows between the quartiles are never treated as noise
_TUKEY_FENCE = 1.5  # interquartile ranges beyond a quartile
_MIN_MASS = 1e-9  # above 0, so that the knots' ranks increase strictly
_COLLAPSED_WIDTH = 1e-6  # a plotted range has collapsed if the fences leave at most this share of its width
_WHOLE_TOLERANCE = 0.2  # noise moves a knot up to about this far from the whole number that it stands for
_MIN_WHOLE_SHARE = 0.9  # of the rows, at such knots; a continuous column has about 0.4
_MIN_TIED_NUMBERS = 3  # a continuous ratio, too, can have several knots at 0 and around 1


def list_effects(model: AdditiveModel, closed: Collection[str] = ()) -> list[Effect]:
    """Return the effect of every input column at the values that can occur, the most important first.

    Args:
        closed: the categorical columns that hold only the schema's levels. They get no effect for unlisted values.
    """
    # An offset is the exposure column, whose effect is fixed and not learned.
    effects = [_compute_effect(model, term, term.name in closed) for term in model.terms if not term.is_offset]
    return sorted(effects, key=lambda effect: -effect.importance)


def list_pair_effects(model: AdditiveModel) -> list[PairEffect]:
    """Return the effect of every interaction, the most important first."""
    effects = [_compute_pair_effect(model, pair) for pair in model.pairs]
    return sorted(effects, key=lambda effect: -effect.importance)


def _compute_pair_effect(model: AdditiveModel, pair: Pair) -> PairEffect:
    first = _choose_points(model, pair.first)
    second = _choose_points(model, pair.second)
    grid = {pair.first.name: np.repeat(first, len(second)), pair.second.name: np.tile(second, len(first))}
    values = model.score_pair(pair, grid).reshape(len(first), -1)
    # Average the squared effect over the rows, as if the two columns were independent. `pair.table` has the shape
    # (first's nodes, second's nodes).
    mean_square = pair.first.shares(model.mass) @ pair.table**2 @ pair.second.shares(model.mass)
    return PairEffect(
        columns=(pair.first.name, pair.second.name),
        importance=float(np.sqrt(mean_square)),
        at=(_name_points(pair.first, first), _name_points(pair.second, second)),
        values=tuple(map(_round_values, values)),
    )


def _choose_points(model: AdditiveModel, term: Term) -> np.ndarray:
    """Return one axis of a heat map: indices of the most frequent levels, or round values near the quantiles."""
    mass = model.mass[term.nodes][:-1]  # without the node for missing or unlisted values
    if isinstance(term.column, Category):
        included = np.array(model.table.included_levels(term.name))
        by_frequency = included[np.argsort(-mass[included], kind="stable")]
        return np.sort(by_frequency[:_HEAT_MAP_LEVELS])

    central = _central_knots(model, term)
    # Divide the rows into equal groups, and take the middle of each group.
    rows_below = mass.sum() * (np.arange(_HEAT_MAP_QUANTILES) + 0.5) / _HEAT_MAP_QUANTILES
    quantile_nodes = np.searchsorted(np.cumsum(mass), rows_below)
    points = np.unique(term.knots(model.knots)[quantile_nodes])
    points = np.unique(snap_to_zero(points))
    if len(points) < 3:
        # Most rows share one or two values, so the quantiles coincide. Add both ends of the plotted range.
        points = np.union1d(points, central[[0, -1]])
    return _round_points(points)


def _round_points(points: np.ndarray) -> np.ndarray:
    """Round sorted points to multiples of a power of ten that keeps most of them apart, and drop duplicates.

    Points that are 0.03 apart get two decimals, and points that are 0.08 apart get one.
    """
    median_gap = 1.0
    if len(points) > 1:
        median_gap = float(np.median(np.diff(points)))
    step_exponent = np.floor(np.log10(_MAX_ROUNDING_STEP * median_gap))
    decimals = int(np.clip(-step_exponent, -_MAX_DECIMALS, _MAX_DECIMALS))
    rounded: Floats = np.unique(points.round(decimals)) + 0.0  # adding 0 turns −0.0 into 0.0
    return rounded


def _name_points(term: Term, points: np.ndarray) -> tuple[str, ...] | tuple[float, ...]:
    if isinstance(term.column, Category):
        return tuple(term.column.levels[index] for index in points)
    return tuple(points.tolist())


def _compute_effect(model: AdditiveModel, term: Term, is_closed: bool) -> Effect:
    """Return a column's effect at its levels or central knots, and for a missing or unlisted value if one can occur."""
    effects = model.effects[term.nodes]
    at: tuple[str, ...] | tuple[float, ...]
    if isinstance(term.column, Category):
        included = model.table.included_levels(term.name)
        at = tuple(term.column.levels[index] for index in included)
        values = effects[included]
        # An inclusion criterion on the column leaves out every row with an unlisted value.
        has_others = not is_closed and term.name not in model.table.include
    else:
        points = _central_knots(model, term)
        if _holds_few_whole_numbers(model, term):  # between them, no row has shaped the curve
            points = _list_whole_neighbours(points)
        at = tuple(points.tolist())
        has_others = not isinstance(term.column.missing, float)  # a float is the number that replaces missing values
        values = term.locate(model.knots, {term.name: points}).interpolate(effects)
    return Effect(
        column=term.name,
        kind=term.column.kind,
        importance=model.importance(term),
        at=at,
        values=tuple(map(_round_values, values)),
        otherwise=_round_values(effects[-1]) if has_others else None,
    )


def _holds_few_whole_numbers(model: AdditiveModel, term: Term) -> bool:
    """Return whether a column's knots crowd around whole numbers, as those of a small count do."""
    knots = term.knots(model.knots)
    mass = np.maximum(model.mass[term.nodes][:KNOTS], _MIN_MASS)
    nearest = knots.round()
    is_whole = np.abs(knots - nearest) <= _WHOLE_TOLERANCE
    numbers, knots_per_number = np.unique(nearest[is_whole], return_counts=True)
    if np.count_nonzero(knots_per_number > 1) < _MIN_TIED_NUMBERS:
        return False
    # The commonest number alone could make up the share, so judge by the other rows.
    is_commonest = is_whole & (nearest == numbers[knots_per_number.argmax()])
    whole_share = mass[is_whole & ~is_commonest].sum() / mass[~is_commonest].sum()
    return bool(whole_share >= _MIN_WHOLE_SHARE)


def _list_whole_neighbours(points: Floats) -> Floats:
    """Return the whole numbers next to sorted points, within their rounded range; the points if there is only one."""
    neighbours = np.union1d(np.floor(points), np.ceil(points))
    low, high = points[[0, -1]].round()
    numbers: Floats = np.unique(neighbours.clip(low, high)) + 0.0  # adding 0 turns −0.0 into 0.0
    return numbers if len(numbers) > 1 else points


def _central_knots(model: AdditiveModel, term: Term) -> Floats:
    """Return the points at which to plot a curve, without long tails that would compress the rest of the plot.

    Noise spreads some mass far beyond the data. So a tail of few rows is drawn only up to Tukey's fence.
    """
    knots = term.knots(model.knots)
    mass = np.maximum(model.mass[term.nodes][:KNOTS], _MIN_MASS)  # without the node for missing values
    ranks = (np.cumsum(mass) - mass / 2) / mass.sum()  # half of a knot's own rows count as below it
    doubtful_share = np.clip(_DOUBTFUL_ROWS / mass.sum(), _TAIL_SHARE, _MAX_DOUBTFUL_SHARE)
    outer_low, outer_high = np.interp([_TAIL_SHARE, 1 - _TAIL_SHARE], ranks, knots)
    inner_low, inner_high = np.interp([doubtful_share, 1 - doubtful_share], ranks, knots)
    lower_quartile, upper_quartile = np.interp([0.25, 0.75], ranks, knots)

    # End the plot at the fences, but always include the `inner` range, and never go beyond the `outer` range.
    fence = _TUKEY_FENCE * (upper_quartile - lower_quartile)
    low = np.clip(lower_quartile - fence, outer_low, inner_low)
    high = np.clip(upper_quartile + fence, inner_high, outer_high)
    if high - low <= _COLLAPSED_WIDTH * (outer_high - outer_low):
        # Most rows have one value, so the range has collapsed. Ignore the fences, and plot the tails too.
        low = outer_low
        high = outer_high

    # Also stay within the column's range, as the study's first rounds have estimated it.
    learned_low, learned_high = model.ranges[model.terms.index(term)]
    if is_hidden(learned_low, learned_high) and not getattr(term.column, "range", None):
        return np.array([0.0, ZERO_WIDTH])
    knots = snap_to_zero(knots)  # the further knots in the bin of the zeros have no rows, and would draw a spike
    plotted_knots = knots[(knots >= low) & (knots <= high)]
    if not plotted_knots.any():  # even the tails hold only zeros
        low = learned_low
        high = learned_high
    clipped = knots.clip(low, high).clip(learned_low, learned_high)
    points: Floats = np.unique(snap_to_zero(clipped))
    # If clipping has left a single point, plot all knots instead.
    return points if len(points) > 1 else np.unique(term.knots(model.knots))


def _round_values(values: Floats) -> tuple[float, ...]:
    return tuple(float(f"{value:.6g}") for value in values)
