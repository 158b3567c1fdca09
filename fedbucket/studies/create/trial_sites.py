"""The sites of a trial: their ids, and where their rows are."""

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath

import numpy as np

from fedbucket.client.data import data_source
from fedbucket.files import private_scratch
from fedbucket.protocol.errors import FedbucketError, RequestError, SettingsError
from fedbucket.protocol.settings import FileFormat
from fedbucket.protocol.stores.urls import in_bucket
from fedbucket.tables.blocks.spill import ScratchTable
from fedbucket.tables.formats.sources import Source
from fedbucket.tables.schema.sites import Sites
from fedbucket.tables.schema.width import refuse_wide_headers
from fedbucket.wording import make_id

DATA_FOLDER = "data"
_DEALING_SEED = 0  # the same table always gives the same sites


@dataclass(frozen=True)
class HeldTable:
    """A table that has no lasting file yet."""

    content: bytes | ScratchTable = field(repr=False)
    suffix: str = ".parquet"
    declared: FileFormat | None = None


TableSource = Path | str | HeldTable


@dataclass(frozen=True)
class OneTable:
    """The rows of all sites: with the column `site` that names them, or to be dealt out to so many `sites`."""

    table: TableSource
    site: str | None = None
    sites: int | None = None


SiteData = Sequence[Path | str] | Mapping[str, TableSource] | OneTable


@dataclass(frozen=True)
class TrialSites:
    """Each site's table, by the id of its client.

    Attributes:
        ids: by the name that the user gave a site. It is empty for files, whose names give the ids.
    """

    tables: Mapping[str, TableSource]
    ids: Mapping[str, str] = field(default_factory=dict)
    rows_without_site: int = 0

    @property
    def held_rows(self) -> dict[str, bytes | ScratchTable]:
        """The tables that have no file yet, by their names in a study's `DATA_FOLDER`."""
        return {
            client + each.suffix: each.content for client, each in self.tables.items() if isinstance(each, HeldTable)
        }

    def write_rows(self, folder: Path) -> list[Path]:
        """Write `held_rows` into a study's folder, for their owner alone, and return the files."""
        files = {folder / DATA_FOLDER / name: content for name, content in self.held_rows.items()}
        if files:
            (folder / DATA_FOLDER).mkdir(0o700)
            (folder / DATA_FOLDER / ".gitignore").write_text("*\n", encoding="utf-8")
        for path, content in files.items():
            if isinstance(content, ScratchTable):
                content.copy_to(path)
            else:
                path.touch(0o600)
                path.write_bytes(content)
        return list(files)

    def locate(self, client: str, folder: Path) -> str:
        """Return the setting `data` of a client in a study's folder."""
        table = self.tables[client]
        if isinstance(table, HeldTable):
            return f"../{DATA_FOLDER}/{client}{table.suffix}"
        if in_bucket(str(table)):
            return str(table)
        path = Path(table).resolve()
        if self.ids:
            return str(path)
        return os.path.relpath(path, folder.resolve() / "clients")


def find_sites(data: SiteData, person: str | None, uses_all_columns: bool = False) -> TrialSites:
    """Return the sites of files, of named tables, or of one table. `person` is as in `Scope`.

    Args:
        uses_all_columns: as for `open_tables`.
    """
    if isinstance(data, OneTable):
        return _divide(data, person, uses_all_columns)
    if isinstance(data, Mapping):
        return _name_sites(data)
    return TrialSites(_name_files(data))


@contextmanager
def open_tables(tables: Mapping[str, TableSource], uses_all_columns: bool = False) -> Iterator[Sites]:
    """Yield the tables as local files. Copies last only for the block, and its errors name the site instead.

    Args:
        uses_all_columns: whether a proposal will consider them all. Too many are then refused before a row is read.
    """
    with private_scratch() as scratch:
        try:
            files = [_make_local(table, scratch, name) for name, table in tables.items()]
            if uses_all_columns:
                refuse_wide_headers(files)
            yield Sites(files)
        except FedbucketError as error:
            staged = re.compile(re.escape(f"{scratch}{os.sep}") + r"([\w -]+)\.(?:csv|parquet)")
            error.args = (staged.sub(r"\1", str(error)),)
            if isinstance(error, RequestError):
                error.problem = staged.sub(r"\1", error.problem)
            raise


def _make_local(table: TableSource, scratch: Path, name: str) -> str | Path:
    if isinstance(table, HeldTable):
        path = scratch / f"{name}{table.suffix}"
        if isinstance(table.content, ScratchTable):
            path.symlink_to(table.content.path)
        else:
            path.touch(0o600)
            path.write_bytes(table.content)
        return Source.of(path, table.declared)
    if isinstance(table, str):
        return data_source(Path(), table, scratch)
    return table


def _divide(data: OneTable, person: str | None, uses_all_columns: bool) -> TrialSites:
    from fedbucket.tables.schema.site_split import deal_at_random, divide_by_column  # imports PyArrow

    if (data.site is None) == (data.sites is None):
        problem = "expected either the column that names each row's site, or a number of random sites"
        raise RequestError("site", problem, related=["sites"])
    with open_tables({"the table": data.table}, uses_all_columns) as whole:
        if data.sites is None:
            division = divide_by_column(whole, str(data.site))
        else:
            division = deal_at_random(whole, data.sites, person, np.random.default_rng(_DEALING_SEED).permutation)
    parts = {name: HeldTable(each, division.suffix, division.declared) for name, each in division.contents.items()}
    return _name_sites(parts, division.rows_without_site)


def _name_sites(tables: Mapping[str, TableSource], rows_without_site: int = 0) -> TrialSites:
    _refuse_repeats([table for table in tables.values() if not isinstance(table, HeldTable)])
    wanted = [make_id(name) for name in tables]
    # An id that several names suggest, as "A+" and "A-" do, would make `at_site` take one site for another.
    ids = dict(
        zip(tables, _make_unique([each if wanted.count(each) == 1 else "" for each in wanted], wanted), strict=True)
    )
    return TrialSites({ids[name]: table for name, table in tables.items()}, ids, rows_without_site)


def _name_files(files: Sequence[Path | str]) -> dict[str, Path | str]:
    """Return the files by the ids of their clients: their own names or, where those are equal, their folders'."""
    _refuse_repeats(files)
    paths = [_resolve(file) for file in files]
    stems = [make_id(re.sub(r"(\.\w+)?(\.(gz|bz2|xz|zip))?$", "", Path(file).name)) for file in files]
    wanted = []
    for path, stem in zip(paths, stems, strict=True):
        folders = (part for part in reversed(path.parent.parts) if not all(part in each.parts for each in paths))
        wanted.append(stem if stems.count(stem) == 1 else make_id(next(folders, "")))
    return dict(zip(_make_unique(wanted), files, strict=True))


def _make_unique(wanted: Sequence[str], reserved: Sequence[str] = ()) -> list[str]:
    """Return the ids, with a numbered one for each that is empty or taken. No numbered one is in `reserved`."""
    ids: list[str] = []
    for number, client in enumerate(wanted, start=1):
        while not client or client in ids:
            client = f"site-{number}"
            number = number + len(wanted)
            client = "" if client in reserved else client
        ids.append(client)
    return ids


def _resolve(file: Path | str) -> PurePosixPath:
    return PurePosixPath(str(file) if in_bucket(str(file)) else Path(file).resolve().as_posix())


def _refuse_repeats(files: Sequence[Path | str]) -> None:
    paths = [_resolve(file) for file in files]
    for file, path in zip(files, paths, strict=True):
        if paths.count(path) > 1:
            raise SettingsError(str(file), ["expected each file once: its rows would count twice"])
