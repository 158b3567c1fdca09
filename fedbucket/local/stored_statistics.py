"""Find the statistics that a run folder already holds, so that repeating `fedbucket statistics` charges nothing.

A statistics study is named after a digest of its settings, methods included. The same request therefore gets another
name once the methods of its draft have changed.
"""

import json
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from fedbucket.learners.statistics.estimates import Counting, count_error
from fedbucket.protocol import shell
from fedbucket.protocol.errors import NotFound, RunStopped
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings import FederationSettings, flatten_settings
from fedbucket.protocol.settings.current_methods import METHOD_SETTINGS
from fedbucket.protocol.settings.retired import list_retired
from fedbucket.reports.runs.folder import RunFolder


def find_stored_study(home: Path, variants: Sequence[Counting]) -> Counting | None:
    """Return the study in `home` that is one of `variants`, apart from its methods; None if there is none.

    Raises:
        RunStopped: that study is private and has a retired method.
    """
    for variant in variants:
        if (home / variant.settings.name).exists():
            return variant
    for stored in _read_studies(home, variants[0].settings.name):
        for variant in variants:
            if _without_methods(stored) != _without_methods(variant.settings):
                continue
            if not list_retired(stored):
                return replace(variant, settings=stored, error=count_error(stored))
            if stored.uses_dp:  # exact statistics cost no budget
                raise RunStopped(_describe_retired(home / stored.name))
    return None


def _read_studies(home: Path, name: str) -> Iterator[FederationSettings]:
    """Yield the settings of the studies in `home` whose names differ from `name` only by the digest."""
    prefix, _, _ = name.rpartition("-")
    for folder in sorted(home.glob(f"{prefix}-*")):
        with suppress(NotFound):  # it was never started
            yield read_settings(RunFolder(folder).parent, folder.name)


def _without_methods(settings: FederationSettings) -> dict[str, Any]:
    by_path = flatten_settings(json.loads(settings.to_bytes()))
    return {path: value for path, value in by_path.items() if path not in ("name", *METHOD_SETTINGS)}


def _describe_retired(folder: Path) -> str:
    return (
        f"{folder} already holds these statistics, by a retired method, so nothing was charged. "
        f"`fedbucket report {shell.quote(str(folder))}` shows them. "
        "To spend ε again on today's method, move that folder elsewhere, and repeat this command"
    )
