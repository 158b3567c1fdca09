"""The additive learner: its plan, and the dispatch of each round to the module that computes it.

The rounds come in this order:

1. ranges (3 rounds): find where each numeric column's values lie.
2. magnitudes (log link only): find the order of magnitude of the target, which is an *amount* such as a cost.
3. marginals: count each column's histogram.
4. fit (`study.rounds` rounds): fit one curve per column by Newton steps.
5. screening (2 rounds) and pairs, both with interactions only: choose pairs of columns, and fit them.
6. level (2 rounds, for the log link and for private classifiers): correct the mean prediction.
7. evaluation (2 rounds): score the model on held-out rows.
"""

from copy import copy
from functools import cached_property
from typing import Protocol

import numpy as np

from fedbucket.learners.evaluation.figures import SHARES
from fedbucket.protocol.settings import Category
from fedbucket.protocol.settings.tables.rules import count_range_rounds
from fedbucket.protocol.sums import FIT, PAIRS, SumRound
from fedbucket.table_models.additive.amounts.amount_evaluation import AmountEvaluationSums
from fedbucket.table_models.additive.amounts.amount_rounds import AmountRounds
from fedbucket.table_models.additive.amounts.magnitudes import MAGNITUDES, count_magnitudes
from fedbucket.table_models.additive.basis import blocks_of
from fedbucket.table_models.additive.class_levels import (
    LAST_LEVEL,
    LEVEL,
    plan_class_levels,
    step_class_levels,
    sum_class_levels,
)
from fedbucket.table_models.additive.defaults import check_feature_count, choose_waves, divide_budget
from fedbucket.table_models.additive.evaluation_sums import EvaluationSums
from fedbucket.table_models.additive.exact_newton import ExactNewton
from fedbucket.table_models.additive.fit_sums import NodeDesign, fit_sum
from fedbucket.table_models.additive.marginals import Marginals
from fedbucket.table_models.additive.model import AdditiveModel
from fedbucket.table_models.additive.multiclass_newton import MulticlassNewton
from fedbucket.table_models.additive.newton import Newton
from fedbucket.table_models.additive.nodes import terms_of
from fedbucket.table_models.additive.noisy_newton import NoisyNewton
from fedbucket.table_models.additive.pairs.pair_fit import SCREENING, PairFit
from fedbucket.table_models.additive.site_effects import SiteEffects
from fedbucket.table_models.additive.state import AdditiveState
from fedbucket.table_models.sums.learner import State, StudyParameters, SumLearner, Total
from fedbucket.table_models.sums.link import without_negative_amounts
from fedbucket.table_models.sums.ranges import RangeFinder
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats

# Without a total from the marginal round, the prior histograms are treated as noisy counts. This is the assumed ratio
# of the declared rows to that noise's standard deviation.
_PRIOR_ROWS_PER_NOISE_SD = 30


class EvaluationRounds(Protocol):
    """The sums and steps of the two evaluation rounds, whose `index` is 0 or 1."""

    size: int

    def initial_state(self) -> State: ...

    def sum_rows(self, index: int, state: State, rows: Columns) -> Floats: ...

    def step(self, index: int, state: State, total: Total) -> State: ...


class AdditiveLearner(SumLearner):
    """Learns ranges, fits an additive model and evaluates it, all within one budget.

    Raises:
        SettingsError: the table has too many columns and levels.
    """

    adds_up = True  # a large table can be summed block by block

    def __init__(self, study: StudyParameters) -> None:
        super().__init__(study)
        check_feature_count(study.table)
        terms = terms_of(study.table)
        numeric = {term.name: term.column for term in terms if not isinstance(term.column, Category)}
        self._budget = divide_budget(study)
        # A table without numeric columns has no range rounds. Their share of the budget is then 0, which is replaced
        # by 1 to avoid dividing by 0.
        range_share = self._budget.ranges or 1.0
        self._ranges = RangeFinder(study, numeric, range_share)
        self._marginals = Marginals(terms, study.rows, study.table.range_method)
        # A block is one input's features: indicators for a category, or cosines of the rank for a number.
        self._blocks = blocks_of(study.table, cosine_count=choose_waves(study))
        self._client: str | None = None
        *inputs, target = terms

        self._sites: SiteEffects | None = None
        self._site_count = 0
        fitted_blocks = list(self._blocks)
        if study.table.has_site_effects(len(study.sites)):
            self._sites = SiteEffects(study, last=self._blocks[-1])  # the sites' features follow the last input's
            self._site_count = self._sites.count
            fitted_blocks.append(self._sites.block)

        self._pairs: PairFit | None = None
        if study.pair_rounds:
            self._pairs = PairFit(study, inputs, self._site_count, self._budget.pairs)

        solver_class = _choose_newton(study)
        self._newton = solver_class(study, fitted_blocks, target)
        self._evaluation: EvaluationRounds = EvaluationSums(study.table, is_noised=study.noise_sd > 0)
        self._amounts: AmountRounds | None = None
        if study.table.has_log_link:
            self._amounts = AmountRounds(study, self._budget.magnitudes, self._budget.level)
            self._evaluation = AmountEvaluationSums(study)

        kinds = [planned.kind for planned in self.plan]
        self._first_fit_round = kinds.index("marginals") + 1
        self._first_level_round = self._first_fit_round + study.rounds + study.pair_rounds
        self._first_evaluation_round = kinds.index("evaluation")

    def for_site(self, client: str) -> SumLearner:
        site_learner = copy(self)
        site_learner._client = client
        return site_learner

    @cached_property
    def plan(self) -> tuple[SumRound, ...]:
        """All rounds, in the order that the module's docstring gives."""
        range_shares = self._ranges.shares[
            : count_range_rounds(self.study.table)
        ]  # all, or none without numeric columns
        rounds = [SumRound("ranges", self._ranges.size, share) for share in range_shares]
        if self._amounts:
            rounds += self._amounts.before_fit
        rounds.append(SumRound("marginals", self._marginals.size + self._site_count, self._budget.marginals))
        for index in range(self.study.rounds):
            layout, share = self._newton.layout(index)
            rounds.append(SumRound(FIT, layout.size, self._budget.fit * share))
        if self._pairs:
            rounds += self._pairs.plan
        if self._amounts:
            rounds += self._amounts.after_fit
        elif self._budget.level:
            rounds += plan_class_levels(len(self.study.table.classes), self._budget.level)
        rounds += [SumRound("evaluation", self._evaluation.size, share, held_out=True) for share in SHARES]
        return tuple(rounds)

    def initial_state(self) -> State:
        state = {**self._ranges.initial_state(), **self._evaluation.initial_state()}
        state |= self._marginals.prepare(self._ranges.distributions(state))
        if self._sites:
            state |= self._sites.initial_state()
        if self._amounts:
            state |= self._amounts.initial_state()
        elif self._budget.level:
            state[LAST_LEVEL] = np.zeros(2)
        return state | self._start_fit(state, marginals=None)

    def sum_rows(self, round_: int, state: State, rows: Columns) -> Floats:
        """Return a site's sum over `rows`, computed by the part of the learner that the round belongs to."""
        kind = self.plan[round_].kind
        table = self.study.table
        rows = without_negative_amounts(table, rows)
        if kind == MAGNITUDES:
            return count_magnitudes(rows.values[table.target], rows.weights)
        if kind == LEVEL:
            return self._sum_level(state, rows)
        if self._sites:
            rows = self._sites.mark(rows, self._client)  # adds a column with this site's index
        match kind:
            case "ranges":
                return self._ranges.sum_rows(state, rows)
            case "marginals":
                counts = self._marginals.sum_rows(state, rows)
                if self._sites:
                    return self._sites.append_counts(counts, rows)
                return counts
            case "evaluation":
                # The evaluation knows nothing of sites, so add this site's effect to the intercept.
                model = AdditiveModel.from_state(table, state).at_site(self._client)
                state = {**state, "model.intercept": model.site_intercept}
                return self._evaluation.sum_rows(round_ - self._first_evaluation_round, state, rows)
            case _:
                return self._sum_derivatives(round_, state, rows)

    def _sum_level(self, state: State, rows: Columns) -> Floats:
        table = self.study.table
        predicted = AdditiveModel.from_state(table, state).at_site(self._client).outputs(rows.values)
        if self._amounts:
            return self._amounts.sum_level(state, predicted[:, 0], rows.values[table.target], rows.weights)
        return sum_class_levels(predicted, rows.values[table.target], rows.weights)

    def _sum_derivatives(self, round_: int, state: State, rows: Columns) -> Floats:
        """Return the sum of a round that fits the curves, or that screens or fits pairs."""
        kind = self.plan[round_].kind
        table = self.study.table
        if self._amounts:
            state = self._amounts.localize(state, self._client)  # with DP, rescale to this site's mean amount
        design = NodeDesign(self._newton.blocks, state, rows)
        if self._pairs and kind in (SCREENING, PAIRS):
            scores = design.scores(AdditiveState(state).average_weights)[:, 0]
            if kind == SCREENING:
                return self._pairs.sums.screen(state, rows, design.positions, scores)
            return self._pairs.sums.fit(state, rows, design.positions, scores)
        layout, _ = self._newton.layout(round_ - self._first_fit_round)
        return fit_sum(layout, design, state, rows, table.target, private=self.study.noise_sd > 0, table=table)

    def step(self, round_: int, state: State, total: Total | None) -> State:
        """Return the tensors to merge into the state. A void round (`total` is None) keeps the earlier estimates."""
        kind = self.plan[round_].kind
        if kind == "ranges":
            return self._step_ranges(round_, state, total)
        if kind == "marginals":
            return self._step_marginals(state, total)
        if total is None:
            return {}

        if kind == "evaluation":
            return self._evaluation.step(round_ - self._first_evaluation_round, state, total)
        if self._amounts and kind == MAGNITUDES:
            return self._amounts.take_magnitudes(total)
        if self._amounts and kind == LEVEL:
            return self._amounts.step_level(round_ - self._first_level_round, state, total)
        if kind == LEVEL:
            return step_class_levels(state, total)
        if self._pairs and kind == SCREENING:
            return self._pairs.screen(state, total)
        if self._pairs and kind == PAIRS:
            state = {**state, **self._pairs.step(state, total)}
        else:
            state = self._step_curves(round_ - self._first_fit_round, state, total)
        return {**state, **self._make_model_tensors(state)}

    def _step_ranges(self, round_: int, state: State, total: Total | None) -> State:
        if total:
            state = {**state, **self._ranges.step(state, total)}
        is_last_range_round = self.plan[round_ + 1].kind != "ranges"
        if not is_last_range_round:
            return state
        distributions = self._ranges.distributions(state)
        return {**state, **self._marginals.prepare(distributions)}

    def _step_marginals(self, state: State, total: Total | None) -> State:
        if total and self._sites:
            site_tensors, total = self._sites.take_counts(total)  # `total` now holds only the columns' histograms
            state = {**state, **site_tensors}
        if total:
            state = {**state, **self._marginals.step(state, total)}
        return {**state, **self._start_fit(state, total)}

    def _step_curves(self, index: int, state: State, total: Total) -> State:
        layout, _ = self._newton.layout(index)
        state = {**state, **self._newton.record_loss(layout, state, total)}
        if self._sites:
            has_answered = np.where(self._sites.find_absent(total), 0, 1)
            state = {**state, "fit.site_rounds": AdditiveState(state).site_rounds + has_answered}
            total = self._sites.hold_absent(layout, state, total)  # keeps the absent sites' intercepts unchanged
        updates = self._newton.step(layout, state, total)
        return {**state, **updates, "model.fitted_rounds": state["model.fitted_rounds"] + 1}

    def _start_fit(self, state: State, marginals: Total | None) -> dict[str, Floats]:
        """Return the fit's starting tensors. `marginals` is None before the marginal round, or if it was void."""
        if marginals:
            noise_sd = marginals.extrapolated.noise_sd  # after scaling up to the rows of all clients
        else:
            noise_sd = self.study.rows / _PRIOR_ROWS_PER_NOISE_SD
        # The clients multiplied each column's counts by its weight, so dividing by that weight gives the noise in rows.
        start = dict(self._newton.start(state, noise_sd / self._marginals.weights))
        if self._amounts:
            start |= self._amounts.start({**state, **start})
        if self._pairs:
            start |= self._pairs.start(state)
        return {**start, **self._make_model_tensors({**state, **start})}

    def _make_model_tensors(self, state: State) -> State:
        """Convert the averaged weights to the "model." tensors that prediction reads, in the target's own unit."""
        fit = AdditiveState(state)
        scale = fit.target_scale
        average = fit.average_weights  # shape (features, outputs)
        # A curve is stored as its values at the column's nodes, such as a category's levels or a number's knots.
        effects = np.zeros((self._marginals.size, average.shape[1]))  # shape (nodes, outputs)
        for block in self._blocks:
            effects[block.term.nodes] = block.matrix(fit.basis) @ average[block.features]

        # The pair rounds also correct the curves and the intercepts: one per site, followed by the common intercept.
        tensors: dict[str, Floats] = {}
        intercept_corrections = np.zeros(self._site_count + 1)
        if self._pairs:
            pair_weights, curve_corrections, intercept_corrections = self._pairs.read_fitted(state)
            tensors["model.pair_weights"] = scale * pair_weights
            for block, weights in zip(self._blocks, curve_corrections, strict=True):
                effects[block.term.nodes, 0] += fit.pair_basis[block.term.nodes] @ weights

        site_corrections = intercept_corrections[:-1, None]
        common_correction = intercept_corrections[-1]
        constant_weights = average[0]  # feature 0 is the constant 1
        intercept = fit.target_centre + scale * (constant_weights + common_correction)
        if self._sites:
            mean_site_effect, site_tensors = self._sites.publish(state, site_corrections)
            intercept = intercept + mean_site_effect
            tensors |= site_tensors
        return tensors | {"model.effects": scale * effects, "model.intercept": intercept}


def _choose_newton(study: StudyParameters) -> type[Newton]:
    if not study.is_private:
        return ExactNewton
    # The retired solver 1 had the rounds of `NoisyNewton`, and the charges of a stored study follow from them.
    is_multiclass = study.table.has_solver_choice
    if is_multiclass and study.table.solver > 1:
        return MulticlassNewton
    return NoisyNewton
