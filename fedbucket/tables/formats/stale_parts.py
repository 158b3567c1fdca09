"""Refuse folders whose files contain deleted rows, duplicated rows, or only a part of the table.

`sources.list_shards` treats every data file in a folder as a piece of the table, a *shard* (Spark calls it a *part*).
That would be wrong for a versioned table (Delta, Iceberg, Hudi), and for an export that is unfinished or overwritten.
"""

import json
import re
from collections.abc import Sequence
from pathlib import Path

from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.file_names import list_matching

LOG_FOLDERS = ("_delta_log", ".hoodie")
"""The folders that mark the root of a Delta and of a Hudi table."""
VERSIONED = ".part-of-a-versioned-table"
"""A marker file in a downloaded folder that is part of a Delta, Iceberg or Hudi table whose log was not downloaded."""
_JOB = re.compile(r"-tid-(-?\d+)-")  # matches the job's id in the name of each file that Databricks writes
_EXPORT_AGAIN = "export the table again into an empty folder"


def require_committed_parts(folder: Path, shards: Sequence[Path]) -> None:
    """Raise TaskError unless the shards below a folder are exactly the committed parts of a plain export."""
    names_by_folder: dict[Path, set[str]] = {}
    for shard in shards:
        names_by_folder.setdefault(shard.parent.resolve(), set()).add(shard.name)
    enclosing_folders = set()
    for shard_folder in (folder.resolve(), *names_by_folder):
        enclosing_folders.update([shard_folder, *shard_folder.parents])
    if any(map(_is_versioned, enclosing_folders)) or _has_iceberg_metadata(folder):
        raise TaskError(
            f"{folder}: a Delta, Iceberg or Hudi table keeps deleted rows in its files: export it as Parquet, into a "
            "folder outside that table"
        )
    if any(file.is_file() for file in list_matching(folder, "**/_temporary/**/*")):
        raise TaskError(f"{folder}: parts are still in _temporary: wait for the job to finish, or {_EXPORT_AGAIN}")
    for shard_folder, names in names_by_folder.items():
        uncommitted = _list_uncommitted(shard_folder, names)
        removed_but_present = names & _list_removed(shard_folder)
        stale = sorted(uncommitted | removed_but_present)
        if stale:
            raise TaskError(
                f"{folder}: {stale[0]!r} is from a Databricks job that was not committed or was overwritten, so rows "
                f"could count twice: {_EXPORT_AGAIN}"
            )


def _is_versioned(folder: Path) -> bool:
    markers = (*LOG_FOLDERS, VERSIONED, ".hoodie_partition_metadata")
    # An Iceberg table keeps its rows in data/, beside metadata/.
    is_iceberg = folder.name == "data" and _has_iceberg_metadata(folder.parent)
    return is_iceberg or any((folder / name).exists() for name in markers)


def _has_iceberg_metadata(folder: Path) -> bool:
    return any((folder / "metadata").glob("*.metadata.json"))


def _list_uncommitted(folder: Path, names: set[str]) -> set[str]:
    """Return those of `names` that were written by a Databricks job that started, but never committed."""
    started = {marker.name.removeprefix("_started_") for marker in folder.glob("_started_*")}
    uncommitted_jobs = {job for job in started if not (folder / f"_committed_{job}").exists()}
    return {name for name in names if uncommitted_jobs.intersection(_JOB.findall(name))}


def _list_removed(folder: Path) -> set[str]:
    """Return the files that a Databricks commit has replaced, and the files of failed attempts.

    A failed attempt leaves files that carry the job's id, but that the job's commit does not list.
    """
    removed: set[str] = set()
    for marker in folder.glob("_committed_*"):
        try:
            commit = json.loads(marker.read_bytes() or b"{}")
            added = set(commit.get("added", ()))
            removed.update(commit.get("removed", ()))
        except (ValueError, TypeError, AttributeError) as error:
            raise TaskError(f"{marker}: expected a Databricks commit in JSON: {_EXPORT_AGAIN}") from error
        if added:  # without a list of added files, a marker cannot show which attempts failed
            job = marker.name.removeprefix("_committed_")
            parts_of_job = {part.name for part in list_matching(folder, "*") if job in _JOB.findall(part.name)}
            removed |= parts_of_job - added
    return removed
