"""A fitted additive model: the sum of an intercept, one curve per column, some interactions and the site's effect.

A *term* stands for one column. Its curve is stored as values at its *nodes*: the knots of a numeric column or the
levels of a category, plus a last node for missing or unlisted values. The nodes of all terms lie end to end in one
array, and `term.nodes` is a term's slice of it.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import NamedTuple

import numpy as np

from fedbucket.protocol.settings import Table
from fedbucket.table_models.additive.nodes import Term, interpolate_table, terms_of
from fedbucket.table_models.additive.state import AdditiveState
from fedbucket.table_models.sums.learner import State
from fedbucket.table_models.sums.link import predict_values
from fedbucket.table_models.sums.softmax import class_probabilities
from fedbucket.tables.rows.columns import Parsed
from fedbucket.tables.rows.encoding import Floats

SITE_TENSOR = "model.site."  # followed by a client's id. Shape (2 + outputs,): the fields of `FittedSite`
PAIR_TENSORS = ("model.pair_columns", "model.pair_basis", "model.pair_weights")
CEILING = "model.ceiling"  # shape (1,): the largest score under the log link
_LARGEST_BASIS_VALUE = 100.0  # keeps a pair's table finite, whatever the parent sends


class FittedSite(NamedTuple):
    """The estimate for one site.

    Attributes:
        rows: the site's training rows; 0 if the site answered no fitting round.
        standard_error: the standard error of `effect`.
        effect: the site's difference from the average site's intercept, shape (outputs,).
    """

    rows: float
    standard_error: float
    effect: Floats


def read_fitted_sites(state: State) -> dict[str, FittedSite]:
    """Return each site's estimate, sorted by client id; empty for a model without site effects."""
    estimates = {}
    for name in sorted(state):
        if name.startswith(SITE_TENSOR):
            tensor = state[name]
            site = name.removeprefix(SITE_TENSOR)
            estimates[site] = FittedSite(rows=tensor[0], standard_error=tensor[1], effect=tensor[2:])
    return estimates


class Pair(NamedTuple):
    """An interaction: what each combination of two columns' nodes adds to the score, beyond their own curves.

    Attributes:
        left, right: the low-rank factors of `table`, with one row per node of `first` and of `second`, respectively.
    """

    first: Term
    second: Term
    left: Floats
    right: Floats

    @property
    def table(self) -> Floats:
        """The interaction's effects, shape (nodes of the first column, nodes of the second column)."""
        effects: Floats = self.left @ self.right.T
        return effects


def read_pairs(state: State, inputs: int) -> np.ndarray:
    """Return the column indices of each pair, shape (pairs, 2), clipped to be valid for `inputs` input columns."""
    return np.clip(AdditiveState(state).pair_columns, 0, inputs - 1).astype(np.int64)


@dataclass(frozen=True)
class AdditiveModel:
    """An additive model. Scores are log-odds, logits of several classes, or values in the target's unit.

    Under the log link, a score is the logarithm of the predicted amount per unit of exposure.

    Attributes:
        table: the agreed schema.
        knots: shape (nodes,): the position of each numeric node, in the column's own unit (dates in ordinal days).
        effects: shape (nodes, outputs): what each node adds to the scores. A column's mean effect is about 0.
        intercept: shape (outputs,).
        mass: shape (nodes,): the estimated training rows at each node.
        ranges: shape (columns, 2): the learned range of each term, the target last; zeros for a category.
        fitted_rounds: how many fitting rounds were completed.
        pair_tensors: the `PAIR_TENSORS` of a model with interactions.
        site_effects: each client's difference from the intercept of the average site, shape (outputs,).
        site: the client for which the model predicts; None for the average site.
        ceiling: a cap on the score under the log link. Effects multiply there, so several large effects could give an
            absurd prediction.
    """

    table: Table
    knots: Floats
    effects: Floats
    intercept: Floats
    mass: Floats
    ranges: Floats
    fitted_rounds: int
    pair_tensors: State = field(default_factory=dict)
    site_effects: Mapping[str, Floats] = field(default_factory=dict)
    site: str | None = None
    ceiling: Floats | None = None

    @classmethod
    def from_state(cls, table: Table, state: State) -> "AdditiveModel":
        """Return the model in the tensors of a global model."""
        stored = AdditiveState(state)
        sites = read_fitted_sites(state)
        return cls(
            table=table,
            knots=stored.knots,
            effects=stored.effects,
            intercept=stored.intercept,
            mass=stored.mass,
            ranges=stored.ranges,
            fitted_rounds=int(stored.fitted_rounds),
            pair_tensors={name: state[name] for name in PAIR_TENSORS if name in state},
            site_effects={site: estimate.effect for site, estimate in sites.items() if estimate.rows > 0},
            ceiling=state[CEILING] if table.has_log_link else None,
        )

    def to_tensors(self) -> dict[str, Floats]:
        """Return the tensors of a model with the same scores. The effect of `site` becomes part of its intercept."""
        tensors = {
            "model.knots": self.knots,
            "model.effects": self.effects,
            "model.mass": self.mass,
            "model.ranges": self.ranges,
            "model.intercept": self.site_intercept,
            "model.fitted_rounds": np.array([float(self.fitted_rounds)]),
        }
        if self.ceiling is not None:
            tensors[CEILING] = self.ceiling
        return tensors | dict(self.pair_tensors)

    def at_site(self, client: str | None) -> "AdditiveModel":
        """Return the model for a client's rows. A client without an effect is treated as the average site."""
        return replace(self, site=client if client in self.site_effects else None)

    @property
    def site_intercept(self) -> Floats:
        """The intercept with the effect of `site`."""
        if self.site is None:
            return self.intercept
        return self.intercept + self.site_effects[self.site]

    @cached_property
    def pairs(self) -> list[Pair]:
        """The fitted interactions."""
        if not self.pair_tensors:
            return []
        stored = AdditiveState(self.pair_tensors)
        # `basis` has a row of features for each node. A pair's `weights` have one entry for each product of a feature
        # of its first column and a feature of its second.
        basis = np.clip(stored.pair_basis, -_LARGEST_BASIS_VALUE, _LARGEST_BASIS_VALUE)
        pairs = []
        columns = read_pairs(self.pair_tensors, len(self.terms))
        for (first_index, second_index), weights in zip(columns, stored.pair_weights, strict=True):
            first = self.terms[first_index]
            second = self.terms[second_index]
            # `is_offset` marks the exposure column. Its effect is fixed, so it takes part in no interaction.
            if weights.any() and not first.is_offset and not second.is_offset:
                pairs.append(Pair(first, second, basis[first.nodes] @ weights, basis[second.nodes]))
        return pairs

    @cached_property
    def terms(self) -> list[Term]:
        """The terms of the inputs, in the order of their names."""
        return terms_of(self.table)[:-1]  # the last term is the target

    @property
    def target_distribution(self) -> tuple[Floats, Floats]:
        """The values of a numeric target within its learned range, and the share of the rows at each."""
        target = terms_of(self.table)[-1]
        row_counts = self.mass[target.nodes][:-1]  # the last node is for missing values
        row_counts = row_counts.clip(min=1e-12)  # prevents a division by 0
        low, high = self.ranges[-1]
        return target.knots(self.knots).clip(low, high), row_counts / row_counts.sum()

    @property
    def target_moments(self) -> tuple[float, float]:
        """The mean and the standard deviation of `target_distribution`."""
        values, shares = self.target_distribution
        mean = float(shares @ values)
        return mean, float(np.sqrt(shares @ (values - mean) ** 2))

    def scores(self, rows: Parsed) -> Floats:
        """Return the scores of parsed rows, shape (n, outputs)."""
        total = self.site_intercept[None, :]
        for term in self.terms:
            total = total + term.locate(self.knots, rows).interpolate(self.effects[term.nodes])
        for pair in self.pairs:
            total = total + self.score_pair(pair, rows)[:, None]
        if self.ceiling is None:  # only the log link has a ceiling
            return total
        return np.minimum(total, self.ceiling)

    def score_pair(self, pair: Pair, rows: Parsed) -> Floats:
        """Return an interaction's contribution to the scores of parsed rows, shape (n,)."""
        return interpolate_table(pair.first.locate(self.knots, rows), pair.second.locate(self.knots, rows), pair.table)

    def outputs(self, rows: Parsed) -> Floats:
        """Return class probabilities, shape (n, classes), or the predicted values of a regression, shape (n, 1)."""
        scores = self.scores(rows)
        if self.table.classes:
            return class_probabilities(scores)
        return predict_values(self.table, scores, rows)

    def importance(self, term: Term) -> float:
        """Return the standard deviation of a column's effect over the training rows (root mean square over outputs)."""
        shares = term.shares(self.mass)
        effects = self.effects[term.nodes]
        means = shares @ effects
        variances = shares @ (effects - means) ** 2
        return float(np.sqrt(variances.mean()))
