"""Find the run folder of a draft, and the settings with which that run has started."""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import RetiredStudy
from fedbucket.protocol.keys import FEDERATION
from fedbucket.protocol.public import find_settings
from fedbucket.protocol.settings import FederationSettings, read_toml
from fedbucket.protocol.settings.retired import find_last_release, list_retired
from fedbucket.reports.runs.folder import RunFolder
from fedbucket.wording import series

_MAX_NAME_LENGTH = 100  # characters of a folder's name; file systems allow about 255 bytes


def choose_run_path(federation: str, changes: Mapping[str, Any]) -> Path:
    """Return a run's default folder, named after its study and the changed settings. A long name ends in a digest."""
    assignments = [f"{setting}={value}" for setting, value in changes.items()]
    name = "-".join([federation, *assignments])
    if len(name) > _MAX_NAME_LENGTH:
        name = f"{name[:_MAX_NAME_LENGTH]}-{sha256(name.encode())[:16]}"
    return Path("runs") / re.sub(r"[^\w.=-]", "_", name)


def find_run_to_resume(draft: Path, out: Path | None, changes: Mapping[str, Any] | None) -> FederationSettings | None:
    """Return the result of `find_started_run`; raises RetiredStudy if that run has a retired method."""
    started = find_started_run(draft, out, changes)
    if started is None:
        return None
    retired = list_retired(started)
    if retired:
        path = out or choose_run_path(started.name, changes or {})
        raise RetiredStudy(
            f"{path} holds a run with a retired method ({series([str(method) for method in retired])}), which only "
            f"fedbucket {find_last_release(retired)} resumes or verifies. To run this draft with today's method, "
            "choose another folder with --out. If that run has charged real ledgers, give the study another name "
            "instead"
        )
    return started


def find_started_run(
    draft: Path, out: Path | None = None, changes: Mapping[str, Any] | None = None
) -> FederationSettings | None:
    """Return the stored settings of a draft's run in `out`, or in its default folder; None if it has not started."""
    changes = changes or {}
    name = changes.get("name", read_toml(draft).get("name"))
    if not isinstance(name, str) or not re.fullmatch(FEDERATION, name, re.ASCII):
        return None  # validation reports it
    run = RunFolder(out or choose_run_path(name, changes))
    if not (run.path / "buckets").is_dir():
        return None
    return find_settings(run.parent, name)
