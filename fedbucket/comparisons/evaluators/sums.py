"""Score a table model that is fitted from bounded sums, and fit its baselines. This needs no torch.

An argument `test` is the path of a test set, or None for the site's own held-out rows. Under the log link,
`without_negative_amounts` replaces negative targets by 0. It drops no rows.
"""

from collections.abc import Iterator, Sequence
from functools import cache, partial
from typing import Self

import numpy as np

from fedbucket.comparisons.cross_validation import Indices
from fedbucket.comparisons.evaluator import Evaluator
from fedbucket.comparisons.site_calibration import Miscalibration, find_miscalibration
from fedbucket.learners.evaluation.table_metrics import measure, score_constant, score_outputs
from fedbucket.learners.prediction.table_model import Predictor
from fedbucket.learners.results.scores import ConstantScores, Scores
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.records import Metrics
from fedbucket.protocol.weights import layout
from fedbucket.table_models.sums.kind import SumKind
from fedbucket.table_models.sums.learner import StudyParameters, count_fitted_rounds, run_in_memory
from fedbucket.table_models.sums.link import without_negative_amounts
from fedbucket.table_models.sums.site import SumSite
from fedbucket.tables.blocks.size import rows_within
from fedbucket.tables.blocks.table import BlockRows, open_rows
from fedbucket.tables.formats import limits
from fedbucket.tables.rows.columns import Columns, Split, join_columns
from fedbucket.tables.rows.encoding import Floats
from fedbucket.tables.rows.training_rows import list_training_rows


class SumEvaluator(Evaluator[Predictor]):
    """Reads the site's table one part at a time to score a model, and samples a large table to fit one."""

    kind: SumKind
    site: SumSite

    def __init__(self, kind: SumKind, site: SumSite) -> None:
        super().__init__(kind, site)
        self.table = kind.table
        without_persons = self.table.model_copy(update={"person": None})
        self._open_test_set = cache(partial(open_rows, table=without_persons, scratch=site.access.client.scratch))

    @property
    def sampled_share(self) -> float:
        if self.table.encoder:  # such a table is always held in memory in full
            return 1.0
        return self.site.table_rows.sampled_share

    def check_test_set(self, test: str) -> None:
        if not any(map(len, self.list_scored_rows(test))):
            raise TaskError(f"expected rows with an agreed value in {self.table.target!r}, got none")

    def open_model(self, data: bytes) -> Predictor | None:
        state = layout.load(data)
        if not self.kind.has_model or not count_fitted_rounds(state):
            return None
        return self.kind.read_predictor(self.table, state)

    def score(self, model: Predictor, test: str | None = None) -> Scores | None:
        if test is None:
            model = self.kind.localize(model, self.id)  # applies this site's effect, if the model has one
        outputs, rows = self.predict_scored(model, test)
        if len(rows):
            return score_outputs(outputs, rows.values[self.table.target])
        return None

    def check_calibration(self, model: Predictor) -> Miscalibration | None:
        """Check the mean prediction on the training and held-out rows together.

        The held-out fifth alone has too few events. Including the training rows is safe, because a model can hardly
        overfit a mean.
        """
        # Skip a study without held-out rows, and one of images or texts.
        if not self.kind.holds_out_rows or self.table.encoder is not None:
            return None
        model = self.kind.localize(model, self.id)
        return find_miscalibration(self.table, self._predict_all_rows(model))

    def _predict_all_rows(self, model: Predictor) -> Iterator[tuple[Floats, Columns]]:
        """Yield the model's outputs with their rows, one part of the table at a time."""
        for part in self.site.table_rows.parts():
            for rows in (part.training, part.held_out):
                if len(rows):
                    rows = without_negative_amounts(self.table, rows)
                    yield model.outputs(rows.values), rows

    def score_predictor(self, model: Predictor, test: str | None = None) -> Scores | None:
        return self.score(model, test)

    def measure(self, model: Predictor, test: str) -> Metrics:
        outputs, rows = self.predict_scored(model, test)
        return measure(outputs, rows.values[self.table.target])

    def score_constant(self, others: Sequence[Self] = (), test: str | None = None) -> ConstantScores | None:
        outcomes = join_columns([self._keep_outcomes(rows) for rows in self.list_scored_rows(test)])
        if not len(outcomes):
            return None
        return score_constant(self.table, self._stream_training_rows(others), outcomes)

    def _stream_training_rows(self, others: Sequence[Self]) -> Iterator[Columns]:
        for each in (self, *others):
            for part in each.site.table_rows.parts():
                yield without_negative_amounts(self.table, part.training)

    def _fit_baseline(self, others: Sequence[Self]) -> Predictor | None:
        rows = self._pool_rows(others)
        if len(rows):
            return self._fit_rows(rows)
        return None

    def list_scored_rows(self, test: str | None) -> Iterator[Columns]:
        """Yield all rows of a test set or, without one, the site's held-out rows, in parts."""
        if test is None:
            return (part.held_out for part in self.site.table_rows.parts())
        # `open_rows` splits every table, even a test set, so join the two sets again.
        return (join_columns([part.training, part.held_out]) for part in self._open_test_set(test).parts())

    def predict_scored(self, model: Predictor, test: str | None = None) -> tuple[Floats, Columns]:
        """Return a model's outputs for `list_scored_rows`, and those rows with only their outcomes."""
        outputs = []
        outcomes = []
        for rows in self.list_scored_rows(test):
            outcomes.append(self._keep_outcomes(rows))
            if len(rows):
                outputs.append(model.outputs(rows.values))
        if not outputs:
            outputs.append(np.empty((0, 1)))
        return np.concatenate(outputs), join_columns(outcomes)

    def read_training_rows(self, with_held_out: bool = False) -> tuple[Columns, Indices]:
        if not isinstance(self.site.table_rows, BlockRows):
            return super().read_training_rows(with_held_out)
        return list_training_rows(self._sample_persons(self.sampled_share), with_held_out)

    def share_to_pool(self, others: Sequence[Self]) -> float:
        """Return the share of each site's rows to sample, so that the rows of all sites fit into memory together."""
        if self.table.encoder or not others:
            return self.sampled_share
        counts = [each.site.table_rows.counts for each in (self, *others)]
        columns = len(self.table.columns)
        rows = sum(site_counts.training + site_counts.held_out for site_counts in counts)
        max_unsampled_rows = rows_within(limits.LARGE_VALUES, columns)
        if rows <= max_unsampled_rows:
            return 1.0
        sample_rows = rows_within(limits.POOLED_VALUES, columns)
        return min(1.0, sample_rows / rows)

    def read_pooled_rows(self, others: Sequence[Self]) -> list[tuple[Columns, Indices]]:
        share = self.share_to_pool(others)
        evaluators = (self, *others)
        uses_all_rows = share == 1 and all(each.sampled_share == 1 for each in evaluators)
        if uses_all_rows:
            return super().read_pooled_rows(others)
        return [list_training_rows(each._sample_persons(share)) for each in evaluators]

    def _sample_persons(self, share: float) -> Split:
        """Return a sample of the rows with their person identifiers.

        Both the study's settings and the site's client.toml can name a person column. The study's takes precedence.
        """
        rows = self.site.table_rows
        client = self.site.access.client
        site_column = None if self.table.person else client.person
        # `rows` was read for the sums, which do not always need a person column. Only blocks on disk are sure to have
        # kept one, and only the study's. In the other cases, the table is read again.
        may_lack_site_column = site_column is not None
        may_lack_study_column = self.table.person is not None and not isinstance(rows, BlockRows)
        if not may_lack_site_column and not may_lack_study_column:
            return rows.sample_share(share)
        key = self._find_holdout_key()
        with open_rows(
            self.site.source,
            self.table,
            with_persons=True,
            holdout_key=key,
            own_person=site_column,
            scratch=client.scratch,
        ) as rows_with_persons:
            return rows_with_persons.sample_share(share)

    def _keep_outcomes(self, rows: Columns) -> Columns:
        """Return only the outcome columns. They are copies, because a view would keep its whole block in memory."""
        rows = without_negative_amounts(self.table, rows)
        names = [self.table.target]
        if self.table.survival:
            names.append(self.table.survival.time)
        return Columns({name: rows.values[name].copy() for name in names}, rows.weights.copy())

    def _pool_rows(self, others: Sequence[Self]) -> Columns:
        share = self.share_to_pool(others)
        return join_columns([each.site.table_rows.sample_share(share).training for each in (self, *others)])

    def _fit_rows(self, rows: Columns) -> Predictor | None:
        """Fit a baseline to rows in memory, without differential privacy; None if the kind has none."""
        study = StudyParameters(self.table, self.settings.rounds, rows=max(len(rows), 1), noise_sd=0.0)
        learner = self.kind.make_learner(study)
        unweighted = Columns(rows.values, np.ones(len(rows)))
        no_rows = rows.take(slice(0))
        state = run_in_memory(learner, Split(training=unweighted, held_out=no_rows))
        return self.kind.read_predictor(self.table, state)

    def _find_holdout_key(self) -> bytes:
        return self.site.find_holdout_key()
