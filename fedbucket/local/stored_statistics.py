"""Find the statistics that a run folder already holds, so that repeating `fedbucket statistics` charges nothing.

A statistics study is named after a digest of its settings. The same request therefore gets another name once the
methods of its draft have changed, or once its own result has replaced the draft's learned ranges and levels.
"""

import json
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from fedbucket.protocol import keys, shell
from fedbucket.protocol.errors import NotFound, RunStopped
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings import FederationSettings, flatten_settings
from fedbucket.protocol.settings.current_methods import METHOD_SETTINGS
from fedbucket.protocol.settings.retired import find_last_release, list_retired
from fedbucket.protocol.stores import exists
from fedbucket.reports.runs.folder import RunFolder

_SPEND_AGAIN = "To spend ε again, move that folder elsewhere, and repeat this command"


def find_stored_study(home: Path, planned: FederationSettings) -> FederationSettings | None:
    """Return the study in `home` that is the planned one apart from its methods, and can be opened or resumed."""
    if (home / planned.name).exists():
        return planned
    for stored in _read_studies(home, planned.name):
        if not list_retired(stored) and _describe_request(stored) == _describe_request(planned):
            return stored
    return None


def list_same_requests(home: Path, planned: FederationSettings) -> Iterator[FederationSettings]:
    """Yield the private studies in `home` that are the planned one apart from their methods and learned columns."""
    for stored in _read_studies(home, planned.name):
        assert stored.table is not None, "statistics have a schema"
        learned = stored.table.learned
        if stored.uses_dp and _describe_request(planned, learned) == _describe_request(stored, learned):
            yield stored


def require_new_request(home: Path, variants: Sequence[FederationSettings]) -> None:
    """Raise RunStopped if a study in `home` has already spent ε on a request, which is any of `variants`."""
    for variant in variants:
        for stored in list_same_requests(home, variant):
            raise RunStopped(_explain_stop(RunFolder(home / stored.name), stored))


def _read_studies(home: Path, name: str) -> Iterator[FederationSettings]:
    """Yield the settings of the studies in `home` whose names differ from `name` only by the digest."""
    prefix, _, _ = name.rpartition("-")
    for folder in sorted(home.glob(f"{prefix}-*")):
        with suppress(NotFound):  # it was never started
            yield read_settings(RunFolder(folder).parent, folder.name)


def _describe_request(settings: FederationSettings, learned: Collection[str] = ()) -> dict[str, Any]:
    """Return a study's settings by path, without its name, its methods, and the values of the `learned` columns."""
    omitted = {"name", *METHOD_SETTINGS}
    for column in learned:
        omitted |= {"table.learned", f"table.columns.{column}.range", f"table.columns.{column}.levels"}
    by_path = flatten_settings(json.loads(settings.to_bytes()))
    return {path: value for path, value in by_path.items() if path not in omitted}


def _explain_stop(run: RunFolder, stored: FederationSettings) -> str:
    if exists(run.parent, str(keys.Finished(stored.name))):
        report = f"`fedbucket report {shell.quote(str(run.path))}`"
        return f"nothing was charged: {run.path} already holds these statistics, which {report} shows. {_SPEND_AGAIN}"
    retired = list_retired(stored)
    finisher = f"fedbucket {find_last_release(retired)}" if retired else "the draft with which they began"
    return f"nothing was charged: {run.path} holds these statistics unfinished, and needs {finisher}. {_SPEND_AGAIN}"
