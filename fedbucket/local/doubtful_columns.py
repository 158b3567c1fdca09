"""Stop a local run if a site seems to use another unit, and name the other doubtful columns in its results.

The warnings themselves quote cells, so they appear only in the terminal. The sites are checked when a run starts, and
the names are stored for a run that resumes.
"""

import json
from collections.abc import Collection
from dataclasses import replace

from fedbucket.files import replacing
from fedbucket.protocol.errors import RunStopped
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import Table
from fedbucket.reports.runs.folder import FederationFolder, RunFolder
from fedbucket.tables.checks.fitness import list_doubted_columns, list_other_units
from fedbucket.wording import series


def require_same_units(table: Table | None, notes: Collection[str]) -> None:
    """Raise RunStopped if the sites' preflight notes show that a column has another unit."""
    if table is None or table.made_up:
        return
    names = list_other_units(table, notes)
    if names:
        raise RunStopped(
            f"a site seems to use another unit for {series([repr(name) for name in names])}, so nothing was spent. "
            "Declare the column's `factor` in that site's client.toml. If the units are the same, add "
            "`same_unit = true` to the column in federation.toml"
        )


def record_doubtful_columns(table: Table | None, run: RunFolder, notes: Collection[str]) -> None:
    """Store the columns that the sites' preflight notes doubt."""
    names = list_doubted_columns(table, notes) if table else []
    if not names:
        run.doubtful_columns.unlink(missing_ok=True)  # from an attempt that did not start
        return
    with replacing(run.doubtful_columns) as file:
        file.write_bytes(json.dumps(names).encode())


def warn_of_doubtful_columns(federation: FederationFolder, run: RunFolder) -> list[Notice]:
    """Return one notice for the columns that a site's check doubts, or that `new` found to differ between files."""
    table = federation.settings.table
    if table is None:
        return []
    doubted = {name for name in federation.local.differing_columns if not _is_converted(federation, name)}
    if run.doubtful_columns.exists():
        doubted.update(json.loads(run.doubtful_columns.read_bytes()))
    names = [repr(name) for name in table.columns if name in doubted]
    if not names:
        return []
    sentence = f"{series(names)} may be misread, which would distort the results."
    detail = "A check without noise found signs of another unit, another coding or a placeholder for missing values."
    return [Notice("doubtful-column", sentence, detail, "`fedbucket check` prints the details for each site.")]


def with_column_warning(federation: FederationFolder, run: RunFolder) -> FederationFolder:
    """Return the folder with that notice among those that `write_results` reports."""
    return replace(federation, notices=(*federation.notices, *warn_of_doubtful_columns(federation, run)))


def _is_converted(federation: FederationFolder, name: str) -> bool:
    """Return whether a site has declared a unit or codes for a column, as the warning of `new` advises."""
    formats = [client.file.column(name) for client in federation.clients.values() if client.file]
    return any(column.factor != 1 or column.levels for column in formats)
