"""The implementation of `Site` for models that are fitted from bounded sums. It needs no torch.

A table is read in *parts*: a single part if it is held in memory, and otherwise *blocks* of parsed rows on disk. In an
*encoder study*, a pretrained network turns each row's image or text into the model's inputs.

An argument `test` is the path of a test set, or None for the site's own held-out rows. Under the log link,
`without_negative_amounts` replaces negative targets by 0. It drops no rows.
"""

from collections.abc import Iterator, Sequence
from functools import cache, partial
from math import inf
from typing import TYPE_CHECKING, Self

import numpy as np

from fedbucket.client.assignment import Assignment
from fedbucket.client.bucket_images import DigestCache, locate_images
from fedbucket.client.checkpoints import NO_CHECKPOINTS, Checkpoint, Checkpointer
from fedbucket.client.data import client_source
from fedbucket.client.preflight import PreflightResult
from fedbucket.client.update import Learned
from fedbucket.comparisons.personalization.personalized import Indices
from fedbucket.comparisons.site_calibration import Miscalibration, find_miscalibration
from fedbucket.learners.evaluation.table_metrics import measure, score_constant, score_outputs
from fedbucket.learners.prediction.table_model import Predictor
from fedbucket.learners.results.scores import ConstantScores, Scores
from fedbucket.learners.site import Site, SiteAccess
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.records import Metrics
from fedbucket.protocol.settings import Table, TrainSettings
from fedbucket.protocol.weights import layout
from fedbucket.table_models.sums.learner import count_fitted_rounds
from fedbucket.table_models.sums.link import without_negative_amounts
from fedbucket.table_models.sums.min_rows import CountedRows, list_cells
from fedbucket.table_models.sums.table_sums import NO_USABLE_ROWS, TableSums
from fedbucket.tables.blocks.size import rows_within
from fedbucket.tables.blocks.table import BlockRows, TableRows, open_rows
from fedbucket.tables.checks.exclusions import OutcomeLosses
from fedbucket.tables.checks.fitness import require_trainable_table
from fedbucket.tables.formats import limits
from fedbucket.tables.rows.columns import Columns, Split, join_columns
from fedbucket.tables.rows.encoding import Floats
from fedbucket.tables.rows.training_rows import list_training_rows

if TYPE_CHECKING:
    from fedbucket.table_models.sums.kind import SumKind


class SumSite(Site[Predictor]):
    """Sums the rows of a site's table, and evaluates models on them."""

    def __init__(self, kind: "SumKind", access: SiteAccess) -> None:
        super().__init__(kind.settings, access)
        self.kind = kind
        self.table = kind.table
        # The blocks on disk are deleted when this site is freed. Giving `TableSums` a bound method creates a reference
        # cycle, which delays that. So only an encoder study, which may have to locate images, passes `_find_source`.
        find_source = self._find_source if self.table.encoder else None
        self._sums = TableSums(
            access.client,
            access.folder,
            access.cache,
            access.state,
            access.holdout_key,
            find_source,
            is_deployed=access.is_deployed,
            is_function=access.is_function,
            shares_memory=access.shares_memory,
        )
        self._digests = DigestCache(access.state, self.settings.name)
        self._checkpointer: Checkpointer = NO_CHECKPOINTS
        without_persons = self.table.model_copy(update={"person": None})
        self._open_test_set = cache(partial(open_rows, table=without_persons, scratch=access.client.scratch))

    @property
    def source(self) -> str:
        return self._find_source()

    @property
    def schema(self) -> Table:
        return self.table

    @property
    def table_rows(self) -> TableRows:
        """All of the site's rows."""
        return self._sums.read(self.settings).rows

    @property
    def split(self) -> Split:
        """The site's training and held-out rows in memory. A large table is sampled at `sampled_share`."""
        return self.table_rows.sample()

    @property
    def sampled_share(self) -> float:
        if self.table.encoder:  # such a table is always held in memory in full
            return 1.0
        return self.table_rows.sampled_share

    def update(self, assignment: Assignment, /) -> Learned:
        """Return the round's sum. The work on images or texts pauses when the time is up, and resumes from caches."""
        self._checkpointer = assignment.checkpointer
        try:
            return self._sums(assignment)
        finally:
            self._checkpointer = NO_CHECKPOINTS
            self._save_caches()

    def check(self) -> PreflightResult:
        notes = require_trainable_table(self.source, self.table)
        if not self.count_summed_rows():
            notes.append(str(NO_USABLE_ROWS))
        return PreflightResult(notes, shapes={}, frozen=None)

    def check_test_set(self, test: str) -> None:
        if not any(map(len, self.list_scored_rows(test))):
            raise TaskError(f"expected rows with an agreed value in {self.table.target!r}, got none")

    def count_summed_rows(self) -> int:
        return sum(map(len, self._list_summed_rows()))

    def list_cells(self) -> list[CountedRows]:
        """Return the size of each group of rows that has its own sum, for the check against the site's `min_rows`."""
        return list_cells(self.table, self._list_summed_rows(), self.kind.list_splits())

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
        for part in self.table_rows.parts():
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
        for site in (self, *others):
            for part in site.table_rows.parts():
                yield without_negative_amounts(self.table, part.training)

    def fit_baseline(
        self, others: Sequence[Self] = (), seconds: float = inf, train: TrainSettings | None = None
    ) -> Predictor | None:
        rows = self._pool_rows(others)
        if len(rows):
            return self.kind.fit_without_noise(rows)
        return None

    def list_scored_rows(self, test: str | None) -> Iterator[Columns]:
        """Yield all rows of a test set or, without one, the site's held-out rows, in parts."""
        if test is None:
            return (part.held_out for part in self.table_rows.parts())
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
        if not isinstance(self.table_rows, BlockRows):
            return super().read_training_rows(with_held_out)
        return list_training_rows(self._sample_persons(self.sampled_share), with_held_out)

    def share_to_pool(self, others: Sequence[Self]) -> float:
        """Return the share of each site's rows to sample, so that the rows of all sites fit into memory together."""
        if self.table.encoder or not others:
            return self.sampled_share
        counts = [site.table_rows.counts for site in (self, *others)]
        columns = len(self.table.columns)
        rows = sum(site_counts.training + site_counts.held_out for site_counts in counts)
        max_unsampled_rows = rows_within(limits.LARGE_VALUES, columns)
        if rows <= max_unsampled_rows:
            return 1.0
        sample_rows = rows_within(limits.POOLED_VALUES, columns)
        return min(1.0, sample_rows / rows)

    def read_pooled_rows(self, others: Sequence[Self]) -> list[tuple[Columns, Indices]]:
        share = self.share_to_pool(others)
        sites = (self, *others)
        uses_all_rows = share == 1 and all(site.sampled_share == 1 for site in sites)
        if uses_all_rows:
            return super().read_pooled_rows(others)
        return [list_training_rows(site._sample_persons(share)) for site in sites]

    def _sample_persons(self, share: float) -> Split:
        """Return a sample of the rows with their person identifiers.

        Both the study's settings and the site's client.toml can name a person column. The study's takes precedence.
        """
        rows = self.table_rows
        client = self.access.client
        site_column = None if self.table.person else client.person
        # `rows` was read for the sums, which do not always need a person column. Only blocks on disk are sure to have
        # kept one, and only the study's. In the other cases, the table is read again.
        may_lack_site_column = site_column is not None
        may_lack_study_column = self.table.person is not None and not isinstance(rows, BlockRows)
        if not may_lack_site_column and not may_lack_study_column:
            return rows.sample_share(share)
        key = self._find_holdout_key()
        with open_rows(
            self.source, self.table, with_persons=True, holdout_key=key, own_person=site_column, scratch=client.scratch
        ) as rows_with_persons:
            return rows_with_persons.sample_share(share)

    def _keep_outcomes(self, rows: Columns) -> Columns:
        """Return only the outcome columns. They are copies, because a view would keep its whole block in memory."""
        rows = without_negative_amounts(self.table, rows)
        names = [self.table.target]
        if self.table.survival:
            names.append(self.table.survival.time)
        return Columns({name: rows.values[name].copy() for name in names}, rows.weights.copy())

    def _find_holdout_key(self) -> bytes:
        return self._sums.find_holdout_key(self.settings)

    def _find_source(self) -> str:
        """Return the location of the site's data. A deployed client leaves images in their bucket."""
        access = self.access
        encoder = self.table.encoder
        reads_images = encoder is not None and encoder.reads == "image"
        if not reads_images or not access.is_deployed or access.cache is None:
            return client_source(access.folder, access.client, access.cache)
        return locate_images(access.folder, access.client, access.cache, self._digests, self._after_download)

    def _after_download(self, stamp: bytes, content: bytes) -> None:
        """Save a checkpoint if it is due, after each download of an image.

        An image's content decides whether its row is held out, so even splitting the rows can take many downloads.
        The arguments, the image's cache key and bytes, are for the subclass that embeds images.
        """
        self._save_if_due()

    def _save_if_due(self) -> None:
        def save() -> Checkpoint:
            self._save_caches()
            # The progress is in the caches. The placeholder checkpoint only shows that this process is still working.
            return Checkpoint({"cached": np.zeros(1)}, {})

        self._checkpointer.step_done(save)

    def _save_caches(self) -> None:
        self._digests.save()

    def _list_summed_rows(self) -> Iterator[Columns]:
        return (self.kind.usable_rows(self.table, part.training) for part in self.table_rows.parts())

    def _pool_rows(self, others: Sequence[Self]) -> Columns:
        share = self.share_to_pool(others)
        return join_columns([site.table_rows.sample_share(share).training for site in (self, *others)])

    def _warn_of_dependence(self) -> list[Notice]:
        """Warn if the share of unusable rows depends on the outcome."""
        exclusions = OutcomeLosses(self.table, self.access.client.scratch)
        for part in self.table_rows.parts():
            exclusions.add(part.training, self.kind.usable_rows(self.table, part.training))
        return list(exclusions.warn())
