"""A site of a model that is fitted from bounded sums. It needs no torch."""

from collections.abc import Sequence
from functools import cache
from math import inf
from typing import TYPE_CHECKING, Self

import numpy as np

from fedbucket.client.assignment import Assignment
from fedbucket.client.bucket_images import DigestCache, locate_images
from fedbucket.client.checkpoints import NO_CHECKPOINTS, Checkpoint, Checkpointer
from fedbucket.client.data import client_source
from fedbucket.client.preflight import PreflightResult
from fedbucket.client.update import Learned
from fedbucket.exchange.errors import TaskError
from fedbucket.exchange.records import Metrics
from fedbucket.exchange.settings import Table, TrainSettings
from fedbucket.exchange.weights import layout
from fedbucket.learners.evaluation.site_calibration import Miscalibration, find_miscalibration
from fedbucket.learners.evaluation.table_metrics import measure, score_constant, score_outputs
from fedbucket.learners.site import Site, SiteAccess
from fedbucket.learners.sums.learner import FITTED_ROUNDS
from fedbucket.learners.sums.min_rows import Cell, list_cells
from fedbucket.learners.sums.table_sums import NO_USABLE_ROWS, TableSums
from fedbucket.models.table_model import Predictor
from fedbucket.results.scores import ConstantScores, Scores
from fedbucket.tables.columns import Columns, Split, join_columns, read_split
from fedbucket.tables.fitness import refuse_unfit

if TYPE_CHECKING:
    from fedbucket.learners.sums.kind import SumKind


class SumSite(Site[Predictor]):
    """Sums the rows of a site's table, and evaluates models on them."""

    def __init__(self, kind: "SumKind", access: SiteAccess) -> None:
        super().__init__(kind.settings, access)
        self.kind = kind
        self.table = kind.table
        self._sums = TableSums(
            access.client, access.folder, access.cache, access.state, access.holdout_key, self._find_source
        )
        self._digests = DigestCache(access.state, self.settings.name)
        self._saves: Checkpointer = NO_CHECKPOINTS
        self._read_test_set = cache(self._parse_test_set)

    @property
    def source(self) -> str:
        return self._find_source()

    @property
    def schema(self) -> Table:
        return self.table

    @property
    def split(self) -> Split:
        """The site's training and held-out rows."""
        return self._sums.read(self.settings)

    def update(self, assignment: Assignment, /) -> Learned:
        """Return the round's sum. The work on images or texts pauses when the time is up, and resumes from caches."""
        self._saves = assignment.saves
        try:
            return self._sums(assignment)
        finally:
            self._saves = NO_CHECKPOINTS
            self._save_caches()

    def check(self) -> PreflightResult:
        refuse_unfit(self.source, self.table)
        return PreflightResult([] if self.count_summed_rows() else [str(NO_USABLE_ROWS)], {}, None)

    def check_test_set(self, test: str) -> None:
        if not len(self.rows(test)):
            raise TaskError(f"expected rows with an agreed value in {self.table.target!r}, got none")

    def count_summed_rows(self) -> int:
        return len(self._read_summed_rows())

    def list_cells(self) -> list[Cell]:
        return list_cells(self.table, self._read_summed_rows(), self.kind.list_splits())

    def open_model(self, data: bytes) -> Predictor | None:
        state = layout.load(data)
        if not self.kind.has_model or not state[FITTED_ROUNDS][0]:
            return None
        return self.kind.read_predictor(self.table, state)

    def score(self, model: Predictor, test: str | None = None) -> Scores | None:
        rows = self.rows(test)
        if test is None:
            model = self.kind.localize(model, self.id)
        return score_outputs(model.outputs(rows.values), rows.values[self.table.target]) if len(rows) else None

    def check_calibration(self, model: Predictor) -> Miscalibration | None:
        """Check all rows: a fifth of them has too few events, and a mean is hardly overfitted."""
        if not self.kind.holds_out_rows or self.table.encoder is not None:
            return None
        rows = join_columns(list(self.split))
        return find_miscalibration(self.table, self.kind.localize(model, self.id).outputs(rows.values), rows)

    def score_predictor(self, model: Predictor, test: str | None = None) -> Scores | None:
        return self.score(model, test)

    def measure(self, model: Predictor, test: str) -> Metrics:
        rows = self.rows(test)
        return measure(model.outputs(rows.values), rows.values[self.table.target])

    def score_constant(self, others: Sequence[Self] = (), test: str | None = None) -> ConstantScores | None:
        rows = self.rows(test)
        return score_constant(self.table, self._pool_rows(others), rows) if len(rows) else None

    def fit_baseline(
        self, others: Sequence[Self] = (), seconds: float = inf, train: TrainSettings | None = None
    ) -> Predictor | None:
        rows = self._pool_rows(others)
        return self.kind.fit_without_noise(rows) if len(rows) else None

    def rows(self, test: str | None) -> Columns:
        """Return all rows of a test set or, without one, the site's held-out rows."""
        return self.split.held_out if test is None else self._read_test_set(test)

    def _find_holdout_key(self) -> bytes:
        return self._sums.find_holdout_key(self.settings)

    def _find_source(self) -> str:
        """Return the site's data. A deployed client leaves images in their bucket."""
        access, encoder = self.access, self.table.encoder
        if encoder is None or encoder.reads != "image" or not access.is_deployed or access.cache is None:
            return client_source(access.folder, access.client, access.cache)
        return locate_images(access.folder, access.client, access.cache, self._digests, self._after_download)

    def _after_download(self, stamp: bytes, content: bytes) -> None:
        """Take an image that the hold-out has downloaded."""
        self._save_if_due()

    def _save_if_due(self) -> None:
        def save() -> Checkpoint:
            self._save_caches()
            return Checkpoint({"cached": np.zeros(1)}, {})  # shows other processes that this one is alive

        self._saves.step_done(save)

    def _save_caches(self) -> None:
        self._digests.save()

    def _read_summed_rows(self) -> Columns:
        return self.kind.usable_rows(self.table, self.split.training)

    def _pool_rows(self, others: Sequence[Self]) -> Columns:
        return join_columns([site.split.training for site in (self, *others)])

    def _parse_test_set(self, test: str) -> Columns:
        return join_columns(list(read_split(test, self.table.model_copy(update={"person": None}))))
