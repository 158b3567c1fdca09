"""The effect of each column and each pair of an additive model, in the column's own unit."""

from collections.abc import Collection

import numpy as np

from fedbucket.learners.additive.model import AdditiveModel, Pair
from fedbucket.learners.additive.nodes import KNOTS, Term
from fedbucket.learners.prediction.column_effects import Effect, PairEffect
from fedbucket.protocol.settings import Category
from fedbucket.tables.rows.encoding import Floats

_QUANTILES, _LEVELS = 10, 16  # the most points of a number and of a category in a pair's heat map
_TAIL = 0.01  # of the rows, left out at each end of a curve
_DOUBTFUL_ROWS = 400  # so many rows at either end of a column may be noise


def list_effects(model: AdditiveModel, closed: Collection[str] = ()) -> list[Effect]:
    """Return the effect of every input column at the values that can occur, the most important first.

    Args:
        closed: the categories that have no rows beyond their levels.
    """
    effects = [_effect(model, term, term.name in closed) for term in model.terms if not term.is_offset]
    return sorted(effects, key=lambda effect: -effect.importance)


def list_pair_effects(model: AdditiveModel) -> list[PairEffect]:
    """Return the effect of every interaction, the most important first."""
    return sorted((_pair_effect(model, pair) for pair in model.pairs), key=lambda effect: -effect.importance)


def _pair_effect(model: AdditiveModel, pair: Pair) -> PairEffect:
    first = _choose_points(model, pair.first)
    second = _choose_points(model, pair.second)
    grid = {pair.first.name: np.repeat(first, len(second)), pair.second.name: np.tile(second, len(first))}
    return PairEffect(
        columns=(pair.first.name, pair.second.name),
        importance=float(np.sqrt(pair.first.shares(model.mass) @ pair.table**2 @ pair.second.shares(model.mass))),
        at=(_name_points(pair.first, first), _name_points(pair.second, second)),
        values=tuple(map(_rounded, model.score_pair(pair, grid).reshape(len(first), -1))),
    )


def _choose_points(model: AdditiveModel, term: Term) -> np.ndarray:
    """Return the indices of a category's most frequent levels, or round values near a number's quantiles."""
    mass = model.mass[term.nodes][:-1]
    if isinstance(term.column, Category):
        included = np.array(model.table.included_levels(term.name))
        return np.sort(included[np.argsort(-mass[included], kind="stable")[:_LEVELS]])
    central = _central_knots(model, term)
    below = mass.sum() * (np.arange(_QUANTILES) + 0.5) / _QUANTILES
    points = np.unique(term.knots(model.knots)[np.searchsorted(np.cumsum(mass), below)])
    if len(points) < 3:  # most rows have one value
        points = np.union1d(points, central[[0, -1]])
    gap = float(np.median(np.diff(points))) if len(points) > 1 else 1.0
    return np.unique(points.round(int(np.clip(-np.floor(np.log10(1.5 * gap)), -20, 20)))) + 0.0


def _name_points(term: Term, points: np.ndarray) -> tuple[str, ...] | tuple[float, ...]:
    if isinstance(term.column, Category):
        return tuple(term.column.levels[index] for index in points)
    return tuple(points.tolist())


def _effect(model: AdditiveModel, term: Term, is_closed: bool) -> Effect:
    effects = model.effects[term.nodes]
    at: tuple[str, ...] | tuple[float, ...]
    if isinstance(term.column, Category):
        included = model.table.included_levels(term.name)
        at = tuple(term.column.levels[index] for index in included)
        values = effects[included]
        has_others = not is_closed and term.name not in model.table.include
    else:
        points = _central_knots(model, term)
        at = tuple(points.tolist())
        has_others = not isinstance(term.column.missing, float)
        values = term.locate(model.knots, {term.name: points}).interpolate(effects)
    return Effect(
        column=term.name,
        kind=term.column.kind,
        importance=model.importance(term),
        at=at,
        values=tuple(map(_rounded, values)),
        otherwise=_rounded(effects[-1]) if has_others else None,
    )


def _central_knots(model: AdditiveModel, term: Term) -> Floats:
    """Return the points of a curve, without tails that would squeeze the rest into a line.

    Noise spreads some mass far beyond the data. So a tail of few rows is drawn only up to Tukey's fence.
    """
    knots = term.knots(model.knots)
    mass = np.maximum(model.mass[term.nodes][:KNOTS], 1e-9)
    below = (np.cumsum(mass) - mass / 2) / mass.sum()
    doubtful = np.clip(_DOUBTFUL_ROWS / mass.sum(), _TAIL, 0.25)
    shares = [_TAIL, doubtful, 0.25, 0.75, 1 - doubtful, 1 - _TAIL]
    least, sure_low, lower, upper, sure_high, most = np.interp(shares, below, knots)
    low, high = np.clip(
        [lower - 1.5 * (upper - lower), upper + 1.5 * (upper - lower)], [least, sure_high], [sure_low, most]
    )
    if high - low <= 1e-6 * (most - least):  # most rows have one value
        low = least
        high = most
    first, last = model.ranges[model.terms.index(term)]
    points = np.unique(np.clip(np.clip(knots, low, high), first, last))
    return points if len(points) > 1 else np.unique(knots)


def _rounded(values: Floats) -> tuple[float, ...]:
    return tuple(float(f"{value:.6g}") for value in values)
