"""A site's side of a regression study, with warnings about problems in its table."""

from fedbucket.protocol.notices import Notice
from fedbucket.table_models.regression.design import Design
from fedbucket.table_models.regression.planning.forecast import measure_event_rate
from fedbucket.table_models.regression.planning.sparse_inputs import warn_of_sparse_inputs
from fedbucket.table_models.sums.site import SumSite


class RegressionSite(SumSite):
    """A site of a regression."""

    def list_input_warnings(self) -> list[Notice]:
        # `_warn_of_dependence` warns if the share of unusable rows depends on the outcome.
        notices = [*self._warn_of_dependence(), *self._warn_of_logarithms(), *self._warn_of_event_rate()]
        if self.settings.uses_dp:
            notices += warn_of_sparse_inputs(self.table, self.split.training, "data-doubt")
        return notices

    def _warn_of_logarithms(self) -> list[Notice]:
        design = Design(self.table)
        rows = self.table_rows
        notices = []
        log_terms = design.inputs.keys() - self.table.columns.keys()  # any input that is not a column is log(COLUMN)
        for term in sorted(log_terms):
            column = design.source(term)
            values_by_part = (design.values_of(column, part.training.values) for part in rows.parts())
            excluded = sum(int((values <= 0).sum()) for values in values_by_part)  # these rows have no logarithm
            if excluded:
                doubt = f"The term {term!r} leaves out the rows with 0 or less, which can bias the estimates."
                detail = f"This affects {excluded:,} of this site's {rows.counts.training:,} rows."
                notices.append(Notice("data-doubt", doubt, detail))
        return notices

    def _warn_of_event_rate(self) -> list[Notice]:
        """Return the further warnings that the forecast would give if all sites had this site's event rate."""
        rate = measure_event_rate(self.table, (part.training for part in self.table_rows.parts()))
        if rate is None:
            return []
        if self.kind.forecast().precision is None:  # no forecast applies, or it warns even at the default event rate
            return []
        warnings = [notice for notice in self.kind.forecast(rate).notices if notice.code == "excess-noise"]
        doubt = "The study may give no answer if the other sites have the event rate of this table."
        return [Notice("rare-outcome", doubt, str(warning)) for warning in warnings]
