"""`RegressionKind`, through which the rest of the code fits, loads and presents GLMs and survival models."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, ClassVar

import numpy as np

from fedbucket.learners.kind import Description
from fedbucket.learners.prediction.table_model import TableModel
from fedbucket.learners.results.intervals import Estimate
from fedbucket.learners.results.privacy import NOISED_SITE_DISCLOSURE
from fedbucket.learners.results.study import StudyResult
from fedbucket.protocol.absences import Absences, MissingSites
from fedbucket.protocol.model_file import TableModelFile
from fedbucket.protocol.settings import Category, Table
from fedbucket.protocol.stores import Store
from fedbucket.protocol.sums import State
from fedbucket.table_models.regression.design import Design
from fedbucket.table_models.regression.exact import OUTCOME_VARIES
from fedbucket.table_models.regression.families import response_of
from fedbucket.table_models.regression.methods import choose_method
from fedbucket.table_models.regression.model import RegressionModel
from fedbucket.table_models.regression.output.notes import METHOD_NAMES, SITE_DISCLOSURE, describe_own_fits
from fedbucket.table_models.regression.output.presentation import present_regression
from fedbucket.table_models.regression.planning.empty_levels import warn_of_missing_levels
from fedbucket.table_models.regression.planning.forecast import forecast_regression
from fedbucket.table_models.regression.planning.time_grid import warn_of_event_times
from fedbucket.table_models.regression.table_model import RegressionTableModel, load_regression
from fedbucket.table_models.sums.forecast import Forecast
from fedbucket.table_models.sums.kind import SumKind
from fedbucket.table_models.sums.learner import StudyParameters, SumLearner
from fedbucket.table_models.sums.min_rows import SplitBy
from fedbucket.table_models.sums.per_site import read_sites
from fedbucket.table_models.sums.row_flow import read_flow
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats


class RegressionKind(SumKind):
    """A study whose result is a table of coefficients with standard errors. It uses all rows with complete values."""

    site_class = "table_models.regression.site:RegressionSite"
    holds_out_rows = False
    needs_complete_rows = True
    stored_models: ClassVar[Mapping[str, type[TableModel]]] = {"regression": RegressionTableModel}
    result_fields = ("regression", "row_flow", "tables")
    purposes: ClassVar[Mapping[str, str]] = {
        **SumKind.purposes,
        "totals": "to count rows and outliers",
        "level": "to calibrate the mean",
    }

    @classmethod
    def make_learner(cls, study: StudyParameters) -> SumLearner:
        return choose_method(study)

    @classmethod
    def read_predictor(cls, table: Table, state: State) -> RegressionModel:
        return RegressionModel(table, state)

    @classmethod
    def load(cls, file: TableModelFile, source: str) -> TableModel:
        return load_regression(file, source)

    def describe(self) -> Description:
        table = self.table
        if table.has_only_curves:
            model_name = "Survival curves"
        else:
            model_name, _ = METHOD_NAMES[table.family]
        notices = [*self.reconstruction_notices, *warn_of_event_times(self.settings)]
        if table.per_site:
            notices.append(describe_own_fits(table))
        elif table.regression.site_effects:
            is_private = self.settings.uses_dp
            notices.append(NOISED_SITE_DISCLOSURE if is_private else SITE_DISCLOSURE)
        return Description(f"{model_name} of {table.target!r}, on all complete rows", notices=tuple(notices))

    def list_splits(self) -> list[SplitBy]:
        """Return the categories by which the sums are split, so that a site can check for groups with too few rows."""
        table = self.table
        splits = []
        if table.survival and table.survival.group:
            group = table.survival.group
            splits.append(SplitBy((group,)))
            splits.append(SplitBy((group, table.target), is_binding=False))  # shown in a review, but never refused

        terms: list[tuple[str, ...]] = [(name,) for name in (table.target, *table.features)]
        terms += table.regression.interactions
        for term in terms:
            if all(isinstance(table.columns.get(name), Category) for name in term):
                splits.append(SplitBy(term, is_term=True))
        return splits + super().list_splits()

    def forecast(self, event_rate: float | None = None) -> Forecast:
        _ = Design(self.table).terms  # raises SettingsError if this roster's site effects make them too many
        forecast = forecast_regression(self.settings, event_rate)
        return forecast._replace(notices=(*forecast.notices, *warn_of_missing_levels(self.table)))

    def present(self, fields: Mapping[str, Any]) -> StudyResult:
        return present_regression(self.settings, fields)

    def describe_rows(
        self,
        store: Store,
        round_: int,
        state: State,
        known_counts: Mapping[str, Estimate],
        used: Mapping[str, Estimate | None] | None = None,
    ) -> dict[str, Any]:
        """Return the counts of used and excluded rows for summary.json, with each site's count if it is published.

        The sites' counts are read from `state`, so the argument `used` is ignored.
        """
        used_by_site = {}
        for site, site_state in read_sites(state, self.settings.roster).items():
            flow = read_flow(site_state or {})  # the row counts; a site that missed the last round has no state
            if flow:
                used_by_site[site] = flow["used"]
        return super().describe_rows(store, round_, state, known_counts, used_by_site)

    def is_result_without(self, missing: MissingSites, absences: Absences) -> bool:
        is_from_last_round = not self.settings.uses_dp or self.table.has_only_curves
        return is_from_last_round or super().is_result_without(missing, absences)

    def mark_rows(self, rows: Columns, client: str) -> Columns:
        """Label the rows with their site, so that a model with site effects knows which effect applies to them."""
        return Design(self.table).at_site(rows, client)

    def summarize_block(self, rows: Columns) -> Floats:
        """Count a block's complete rows with a zero and with a non-zero response, for `mark_block`.

        Only a logistic or Poisson fit with site effects and without differential privacy needs these counts. For any
        other study the result is empty.
        """
        design = Design(self.table)
        if self.settings.uses_dp or not design.sites or self.table.family not in ("binomial", "poisson"):
            return np.zeros(0)
        # Only a Gaussian response needs the state, for its centre and scale.
        responses = response_of(design, state={}, parsed=design.complete_rows(rows).values)
        non_zero = np.count_nonzero(responses)
        return np.array([len(responses) - non_zero, non_zero], np.float64)

    def mark_block(self, rows: Columns, summary: Floats) -> Columns:
        """Add the marker `OUTCOME_VARIES` if the site has both zero and non-zero responses.

        The fit can skip a site whose outcome is constant, because its site effect would be infinite. A large table is
        summed in blocks, and the marker keeps the fit from skipping a block that merely happens to be constant.

        Args:
            summary: the sum of `summarize_block` over all blocks of the site's table.
        """
        if len(summary) == 0:  # this study needs no marker
            return rows
        zero_responses, non_zero_responses = summary
        if zero_responses == 0 or non_zero_responses == 0:
            return rows
        return replace(rows, values={**rows.values, OUTCOME_VARIES: np.ones(len(rows), np.bool_)})

    def find_problem(self, store: Store, round_: int) -> str | None:
        if round_ == 0:  # model 0 has not been fitted yet
            return None
        return self.read_model(store, round_).problem

    @classmethod
    def usable_rows(cls, table: Table, rows: Columns) -> Columns:
        return Design(table).complete_rows(rows)

    def list_required_columns(self) -> list[str]:
        return Design(self.table).required_columns
