"""A site's local work in a regression study: warning of problems in its table, and evaluating a fitted model.

Only the rows that `Design.complete_rows` keeps are evaluated. A survival model is evaluated by its concordance index.
"""

import math
from collections.abc import Iterator
from dataclasses import replace

from fedbucket.learners.evaluation.table_metrics import measure
from fedbucket.learners.prediction.table_model import Predictor
from fedbucket.learners.results.scores import Scores
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.records import Metrics
from fedbucket.table_models.regression.cox import concordance
from fedbucket.table_models.regression.design import Design
from fedbucket.table_models.regression.families import response_of
from fedbucket.table_models.regression.model import RegressionModel
from fedbucket.table_models.regression.planning.forecast import measure_event_rate
from fedbucket.table_models.regression.planning.sparse_inputs import warn_of_sparse_inputs
from fedbucket.table_models.sums.site import SumSite
from fedbucket.tables.rows.columns import Columns


class RegressionSite(SumSite):
    """A site of a regression. No rows are held out, so it scores a test set or its training rows."""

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

    def list_scored_rows(self, test: str | None) -> Iterator[Columns]:
        return map(Design(self.table).complete_rows, super().list_scored_rows(test))

    def score(self, model: Predictor, test: str | None = None) -> Scores | None:
        assert isinstance(model, RegressionModel), "a regression's open_model returns a RegressionModel"
        outputs, rows = self.predict_scored(model, test)
        if not len(rows):
            return None
        survival = self.table.survival
        if survival is None:
            return Scores(rows=len(rows), metrics=measure(outputs, rows.values[self.table.target]))
        events = response_of(model.design, model.state, rows.values)
        c_index = concordance(outputs[:, 0], rows.values[survival.time], events)
        if math.isnan(c_index):  # no pair of rows is comparable
            return None
        return Scores(rows=len(rows), metrics={"concordance": float(c_index)})

    def score_own_rows(self, model: Predictor) -> Scores | None:
        assert isinstance(model, RegressionModel), "a regression's open_model returns a RegressionModel"
        # Predict with this site's intercept instead of the mean intercept, and use its own table as the test set.
        return self.score(replace(model, site=self.id), self.source)

    def measure(self, model: Predictor, test: str) -> Metrics:
        scores = self.score(model, test)
        return scores.metrics if scores else {}
