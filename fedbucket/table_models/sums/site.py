"""The implementation of `Site` for models that are fitted from bounded sums. It needs no torch.

A table is read in *parts*: a single part if it is held in memory, and otherwise *blocks* of parsed rows on disk. In an
*encoder study*, a pretrained network turns each row's image or text into the model's inputs.
"""

from collections.abc import Iterator

import numpy as np

from fedbucket.client.assignment import Assignment
from fedbucket.client.bucket_images import DigestCache, locate_images
from fedbucket.client.checkpoints import NO_CHECKPOINTS, Checkpoint, Checkpointer
from fedbucket.client.data import client_source
from fedbucket.client.preflight import PreflightResult
from fedbucket.client.update import Learned
from fedbucket.learners.counted_rows import CountedRows
from fedbucket.learners.site import Site, SiteAccess
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import Table
from fedbucket.table_models.sums.kind import SumKind
from fedbucket.table_models.sums.min_rows import list_cells
from fedbucket.table_models.sums.table_sums import NO_USABLE_ROWS, TableSums
from fedbucket.tables.blocks.table import TableRows
from fedbucket.tables.checks.exclusions import OutcomeLosses
from fedbucket.tables.checks.fitness import require_trainable_table
from fedbucket.tables.rows.columns import Columns, Split


class SumSite(Site):
    """Checks a site's table, and sums its rows."""

    def __init__(self, kind: SumKind, access: SiteAccess) -> None:
        kind.load_task()  # only refuses a custom task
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
        """The site's training and held-out rows in memory. A large table is sampled."""
        return self.table_rows.sample()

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

    def count_summed_rows(self) -> int:
        return sum(map(len, self._list_summed_rows()))

    def list_cells(self) -> list[CountedRows]:
        """Return the size of each group of rows that has its own sum, for the check against the site's `min_rows`."""
        return list_cells(self.table, self._list_summed_rows(), self.kind.list_splits())

    def find_holdout_key(self) -> bytes:
        """Return the key that selects the held-out rows."""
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

    def _warn_of_dependence(self) -> list[Notice]:
        """Warn if the share of unusable rows depends on the outcome."""
        exclusions = OutcomeLosses(self.table, self.access.client.scratch)
        for part in self.table_rows.parts():
            exclusions.add(part.training, self.kind.usable_rows(self.table, part.training))
        return list(exclusions.warn())
