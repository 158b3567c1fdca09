"""The two kinds of study that describe a table: descriptive statistics, and a plain count of the eligible rows."""

from collections.abc import Mapping
from typing import Any

from fedbucket.learners.kind import Description
from fedbucket.learners.results.study import StudyResult
from fedbucket.protocol.absences import Absences, MissingSites
from fedbucket.protocol.settings import Category
from fedbucket.protocol.stores import Store
from fedbucket.table_models.statistics.counts import ALL_SITES, CountsLearner, describe_counts, read_count, read_persons
from fedbucket.table_models.statistics.forecast import forecast_margins
from fedbucket.table_models.statistics.methods import choose_learner
from fedbucket.table_models.statistics.presentation import present_counts, present_statistics
from fedbucket.table_models.sums.forecast import Forecast
from fedbucket.table_models.sums.learner import StudyParameters, SumLearner
from fedbucket.table_models.sums.min_rows import SplitBy, list_numbers
from fedbucket.table_models.sums.report_kind import ReportKind


class StatisticsKind(ReportKind):
    """Histograms and a baseline table."""

    result_name = "descriptive statistics"
    result_fields = ("statistics", "eligible", "row_flow", "tables")

    @classmethod
    def make_learner(cls, study: StudyParameters) -> SumLearner:
        return choose_learner(study)

    def describe(self) -> Description:
        baseline = self.table.baseline
        groups = f" by {baseline.by!r}" if baseline and baseline.by else ""
        if not self.settings.uses_dp and self.table.method > 1:  # the older method 1 has no exact statistics
            model = f"Exact descriptive statistics (histograms, means, standard deviations and quantiles{groups})"
            revealed = "The search for exact quantiles reveals single values of each column."
            return Description(model, (revealed,), self.per_site_notices)
        means = " and means" if baseline else ""
        return Description(f"Descriptive statistics (histograms{means}{groups})", notices=self.per_site_notices)

    def forecast(self, event_rate: float | None = None) -> Forecast:
        return forecast_margins(self.settings)

    def list_splits(self) -> list[SplitBy]:
        """Return the ways in which the results divide the rows, so that a site can check `min_rows` for each part."""
        by = self.table.baseline.by if self.table.baseline else None
        categories = [name for name, column in self.table.columns.items() if isinstance(column, Category)]

        splits = []
        for name in categories:
            # Rows with a missing or unlisted value are checked as a part of their own only in the grouping column.
            is_grouping_column = name == by
            splits.append(SplitBy((name,), counts_unlisted=is_grouping_column))
        # Each numeric column is summarised over the rows that have a value in it, within each group.
        grouping_columns = (by,) if by else ()
        for name in list_numbers(self.table.columns):
            splits.append(SplitBy(grouping_columns, number=name))
        if by:  # a review shows the levels' counts within each group, but `min_rows` is not enforced for them
            splits += [SplitBy((by, name), is_binding=False) for name in categories if name != by]
        return splits

    def read_results(self, store: Store, round_: int) -> dict[str, Any]:
        # Imported lazily, because `published` needs the aggregator, which a site's package leaves out.
        from fedbucket.table_models.statistics.published import read_statistics

        statistics = read_statistics(store, self, round_)
        if statistics is None:
            return {}
        # Repeat these fields at the top level, where other kinds of study have them too.
        common_names: list[str] = ["eligible", "row_flow", "tables"]
        common_fields = {name: statistics[name] for name in common_names if name in statistics}
        return {"statistics": statistics, **common_fields}

    def present(self, fields: Mapping[str, Any]) -> StudyResult:
        return self.name_sites(present_statistics(self.settings, fields), fields)

    def list_clipped_columns(self) -> list[str]:
        """Return an empty list, because the baseline table itself states the range to which each mean is clipped."""
        return []


class CountsKind(ReportKind):
    """The number of eligible rows or persons."""

    result_name = "counts"
    result_fields = ("eligible", "row_flow", "tables")
    purposes = {"fit": "to count"}  # noqa: RUF012

    @classmethod
    def make_learner(cls, study: StudyParameters) -> SumLearner:
        return CountsLearner(study)

    def describe(self) -> Description:
        model = f"A count of the eligible {self.unit}, and of those that are left out"
        return Description(model, notices=self.per_site_notices)

    def read_results(self, store: Store, round_: int) -> dict[str, Any]:
        """Return the summary's fields for the counts and the flow of rows; empty if nothing was counted."""
        if not self.is_fitted(store, round_):
            return {}
        state = self.read_state(store, round_)
        # This is empty without per-site results. A site that did not answer maps to None.
        sites = self.read_site_states(store, round_, state)
        total = read_count(state)
        answered = {site: site_state for site, site_state in sites.items() if site_state is not None}
        counts = {site: read_count(answered[site]) if site in answered else None for site in sites}
        has_all_sites = self.find_missing_from_counts(store, round_) is None
        persons = None
        # Persons are counted beside rows only without differential privacy.
        if self.table.person and not self.settings.uses_dp:
            persons = {site: read_persons(site_state) for site, site_state in answered.items()}
            if has_all_sites:
                persons[ALL_SITES] = read_persons(state)

        fields = describe_counts(counts, total if has_all_sites else None, self.unit, self.table.outcome, persons)
        fields["reading"] = f"{self.describe().model}."  # the study's headline, as a sentence
        flow = self.describe_rows(store, round_, state, {"used": total}, used=counts)
        return fields | flow | {"tables": [*fields["tables"], *flow["tables"]]}

    def is_result_without(self, missing: MissingSites, absences: Absences) -> bool:
        return False  # the result is the total itself, which is withheld

    def present(self, fields: Mapping[str, Any]) -> StudyResult:
        return present_counts(self.settings, fields)

    def list_clipped_columns(self) -> list[str]:
        return []
