"""One site's part in an encoder study: it embeds its images or texts, and computes its sums from the embeddings."""

import logging
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import cached_property
from importlib.util import find_spec
from pathlib import Path

import numpy as np

from fedbucket.client.preflight import PreflightResult
from fedbucket.learners.site import SiteAccess
from fedbucket.protocol import shell
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import StoreError, TaskError
from fedbucket.protocol.notices import Notice, list_warning_texts
from fedbucket.protocol.settings import FederationSettings, Table
from fedbucket.table_models.encoder.cache import EmbeddingCache
from fedbucket.table_models.encoder.embedder import LIBRARIES, REPORTED_ROWS, Embedder, find_unreadable
from fedbucket.table_models.encoder.files import read_pinned, read_tokenizer
from fedbucket.table_models.encoder.head import encoder_of
from fedbucket.table_models.encoder.own_copy import locate_own_copy
from fedbucket.table_models.encoder.scripts import warn_of_script
from fedbucket.table_models.sums.kind import SumKind
from fedbucket.table_models.sums.site import SumSite
from fedbucket.table_models.sums.table_sums import SiteFacts, TableSums
from fedbucket.tables.blocks.table import MemoryRows
from fedbucket.tables.formats.contents import folder_of
from fedbucket.tables.formats.image_folders import find_manifest, has_images
from fedbucket.tables.formats.sources import RemoteImages, remote_images_of
from fedbucket.tables.rows.columns import Columns, Split, join_columns
from fedbucket.tables.rows.encoding import Splitter
from fedbucket.wording import count

log = logging.getLogger(__name__)


class _EmbeddedSums(TableSums):
    """A `TableSums` that takes its rows from `embed`, which has replaced each text or path by its embedding."""

    def __init__(self, access: SiteAccess, find_source: Callable[[], str], embed: Callable[[], Split]) -> None:
        super().__init__(access.client, access.folder, access.cache, access.state, access.holdout_key, find_source)
        self._embed = embed

    def read(self, settings: FederationSettings) -> SiteFacts:
        return SiteFacts(settings, MemoryRows(self._embed()))


class EncoderSite(SumSite):
    """Embeds rows when a round or a comparison needs them. The checks before a study embed nothing."""

    def __init__(self, kind: SumKind, access: SiteAccess) -> None:
        super().__init__(kind, access)
        self._encoder = encoder_of(self.table)
        self._folder = locate_own_copy(access.client, access.folder)
        self._cache = EmbeddingCache(access.state, self.settings.name, sha256(self._encoder.to_bytes()))
        self._embedder = Embedder(self._encoder, self._folder, self._cache, self.id, access.client.device)
        # The base class reads its rows through `_sums`. Keep that reader for the texts and paths, and give the base
        # class one that returns embeddings.
        self._table_reader = self._sums
        self._sums = _EmbeddedSums(access, self._find_source, self._embed_split)
        self._num_downloads = 0

    def load_pretrained(self) -> None:
        self._embedder.load_network()

    def check(self) -> PreflightResult:
        self._embedder.load_network()
        notes = super().check().notes + list_warning_texts(self.list_input_warnings())
        unreadable = self.list_unreadable_files()
        if unreadable:
            path, reason = next(iter(unreadable.items()))
            notes.append(
                f"left out: {count(len(unreadable), 'image')}, such as {path!r}, which {reason}. "
                "`fedbucket check` lists all unreadable images"
            )
        return PreflightResult(notes, shapes={}, frozen=None)

    def count_unusable_held_out(self) -> int:
        cells = self._read_split().held_out.values[self._encoder.column]
        return sum(cell in self._unreadable for cell in cells)

    def list_unreadable_files(self) -> dict[str, str]:
        return {cell: reason for cell, reason in self._unreadable.items() if cell}  # an empty cell names no file

    def list_input_warnings(self) -> list[Notice]:
        if self._encoder.reads != "text":
            return []
        try:
            tokenizer = read_tokenizer(self._encoder, self._folder)
        except TaskError, StoreError:  # `list_missing_requirements` reports it
            return []
        warning = warn_of_script(self._encoder.name, tokenizer, [self._list_cells()])
        if warning is None:
            return []
        return [Notice("data-doubt", "The encoder does not suit these texts.", f"{self._encoder.column!r} {warning}")]

    def list_missing_requirements(self) -> list[str]:
        missing = [library for library in LIBRARIES if find_spec(library) is None]
        if missing:
            return [f"the rounds need {missing[0]}, which is not installed here: {shell.pip_install('encoders')}"]
        try:
            read_pinned(self._encoder, self._folder)  # raises if a file is missing or has another digest
        except (TaskError, StoreError) as error:
            # Without a copy at the site, the encoder's name says where it is: in a local folder or on the Hub.
            folder = self._folder or Path(self._encoder.name)
            if isinstance(folder, Path) and folder.is_dir():
                raise  # the folder exists, so its files are wrong rather than just absent from this machine
            return [f"the rounds cannot run on this machine: {error}"]
        return []

    def _list_summed_rows(self) -> Iterator[Columns]:
        """Yield the training rows that a round would sum. Callers only count them, so they are not embedded."""
        rows = self._read_split().training
        is_readable = [cell not in self._unreadable for cell in rows.values[self._encoder.column]]
        yield rows.take(np.array(is_readable, bool))

    @cached_property
    def _unreadable(self) -> dict[str, str]:
        """The reason why each unreadable text or image path cannot be embedded."""
        return find_unreadable(self._encoder, self._list_cells(), _images_of(self.source))

    def _list_cells(self) -> list[str]:
        """Return the texts or image paths of all rows."""
        split = self._read_split()
        rows = join_columns([split.training, split.held_out])
        cells: list[str] = rows.values[self._encoder.column].tolist()
        return cells

    def _read_split(self, source: str | None = None) -> Split:
        """Return the rows with their texts or paths. The split is empty if an image folder has no image left."""
        source = source or self.source
        folder = Path(source)
        is_image_folder = self._encoder.reads == "image" and folder.is_dir()
        is_emptied = is_image_folder and not (has_images(folder) or find_manifest(folder))
        if is_emptied:
            return _make_empty_split(self.table)
        # An encoder study holds its whole table in memory, so `sample` returns every row.
        return self._table_reader.read_located(source, self.settings).rows.sample()

    def _embed_split(self) -> Split:
        """Return the training and held-out rows with their embeddings.

        The study's results count a row that cannot be embedded as left out only if it is a training row. Without
        differential privacy, such a held-out row therefore moves to the training set. With differential privacy the
        row stays held out. Otherwise a file that is repaired during the study would contribute to both sets.
        """
        self._embedder.prepare()  # loads the encoder and the cached embeddings
        # Each use of `self.source` can list a bucket again. Use it once, so that the same version of an image
        # determines both its split and its embedding.
        source = self.source
        split = self._read_split(source)
        rows = self.embed(join_columns([split.training, split.held_out]), source)
        # `join_columns` drops the rows' person ids, so add them again.
        if split.training.persons is not None and split.held_out.persons is not None:
            rows = replace(rows, persons=np.concatenate([split.training.persons, split.held_out.persons]))

        training_count = len(split.training)
        if self.settings.uses_dp:
            training = rows.take(slice(training_count))
            held_out = rows.take(slice(training_count, None))
            return replace(split, training=training, held_out=held_out)
        is_embedded = np.isfinite(rows.values[self._encoder.column]).all(axis=1)  # an unreadable row has NaNs
        is_held_out = (np.arange(len(rows)) >= training_count) & is_embedded
        return replace(split, training=rows.take(~is_held_out), held_out=rows.take(is_held_out))

    def embed(self, rows: Columns, source: str) -> Columns:
        """Return rows of the table `source`, with each text or path replaced by its embedding."""
        column = self._encoder.column
        embeddings = self._embedder.embed(rows.values[column].tolist(), _images_of(source), self._save_if_due)
        return replace(rows, values={**rows.values, column: embeddings})

    def _after_download(self, stamp: bytes, content: bytes) -> None:
        """Embed a downloaded image now, so that it need not be downloaded again. `stamp` is its key in the cache."""
        self._embedder.add_downloaded(stamp, content)
        self._num_downloads += 1
        if self._num_downloads % REPORTED_ROWS == 0:
            log.warning("%s: downloaded and embedded %d images", self.id, self._num_downloads)
        super()._after_download(stamp, content)

    def _save_caches(self) -> None:
        self._cache.save()
        super()._save_caches()


def _images_of(source: str) -> Path | RemoteImages:
    return remote_images_of(source) or folder_of(source)


def _make_empty_split(table: Table) -> Split:
    rows = Columns(Splitter(table).parsed(), np.ones(0))
    return Split(rows, rows)
