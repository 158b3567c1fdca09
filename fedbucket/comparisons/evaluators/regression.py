"""Score a fitted regression at one site.

Only the rows that `Design.complete_rows` keeps are evaluated. A survival model is evaluated by its concordance index.
"""

import math
from collections.abc import Iterator
from dataclasses import replace

from fedbucket.comparisons.evaluators.sums import SumEvaluator
from fedbucket.learners.evaluation.table_metrics import measure
from fedbucket.learners.prediction.table_model import Predictor
from fedbucket.learners.results.scores import Scores
from fedbucket.protocol.records import Metrics
from fedbucket.table_models.regression.cox import concordance
from fedbucket.table_models.regression.design import Design
from fedbucket.table_models.regression.families import response_of
from fedbucket.table_models.regression.model import RegressionModel
from fedbucket.tables.rows.columns import Columns


class RegressionEvaluator(SumEvaluator):
    """A regression holds out no rows, so this scores a test set or the site's training rows."""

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
        return self.score(replace(model, site=self.id), self.site.source)

    def measure(self, model: Predictor, test: str) -> Metrics:
        scores = self.score(model, test)
        return scores.metrics if scores else {}
