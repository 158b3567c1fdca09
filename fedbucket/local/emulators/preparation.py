"""Prepare an emulated run before any emulator starts, with the same preflight checks as a local run."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from fedbucket.extras import require_extra
from fedbucket.local.doubtful_columns import record_doubtful_columns, require_same_units
from fedbucket.local.emulators.placement import Placement
from fedbucket.local.federation import create_ledgers
from fedbucket.local.pool import Pool
from fedbucket.local.preflight import check_clients, check_units, require_identical_task_copies
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.stores.urls import in_bucket
from fedbucket.reports.content.study_notices import list_launch_notices
from fedbucket.reports.runs.folder import FederationFolder, RunFolder
from fedbucket.studies.propose.start import (
    describe_learned_columns,
    describe_noise_level,
    list_start_warnings,
)
from fedbucket.studies.propose.twin_levels import require_distinct_levels


def prepare_run(
    placement: Placement, run: RunFolder, init: Path | None, note: Callable[[str], None]
) -> tuple[FederationFolder, bytes]:
    """Create throwaway ledgers and check every client; return the federation as it is published, and global model 0.

    Args:
        init: a weight file to start from, or None for the default initial weights.
        note: called with each note or warning to show to the user before the run.

    Raises:
        SettingsError: a client's files are in a real bucket, or a private study lists two spellings of one level.
        RunStopped: a client's task or data fail their check.
    """
    federation = replace(placement.federation, settings=placement.settings())
    settings = federation.settings
    kind = federation.kind
    require_distinct_levels(run.parent, settings, federation.clients)
    require_extra(kind.run_extra)
    create_ledgers(federation.clients, run.state)
    if settings.is_external:  # the sites train with their own scripts, so there is no task to check
        model = kind.initial_model(init or kind.find_init(federation.path))
    else:
        _require_local_sources(federation)
        require_identical_task_copies({client: federation.task_path(client) for client in settings.roster})
        with Pool(federation, run) as pool:
            notes: list[str] = []
            check_clients(pool, settings.roster, notes)
            require_same_units(settings.table, notes)
            record_doubtful_columns(settings.table, run, notes)
            if federation.local.test is not None:
                pool.call("check_test_set")
            model = pool.call("first_model", init.resolve() if init else None)
            check_units(pool, settings, model)

    plan = describe_noise_level(settings, model) if settings.uses_sums else None  # the report has a network's noise
    for text in (describe_learned_columns(settings), plan):
        if text:
            note(text)
    start_notices = list_start_warnings(settings, model)
    # `with_terms` adds the notices on the privacy terms, such as a weak ε, which otherwise come with the result.
    launch_notices = list_launch_notices(settings, with_terms=settings.is_external)
    for notice in (*start_notices, *launch_notices):
        note(notice.line)
    return federation, model


def _require_local_sources(federation: FederationFolder) -> None:
    """Raise SettingsError if the test set, or a client's data or encoder, is in a real bucket."""
    sources = {"local.toml": [federation.local.test]}
    sources |= {f"{name}.toml": [client.data, client.encoder] for name, client in federation.clients.items()}
    for file, values in sources.items():
        for source in values:
            if source and in_bucket(source):
                raise SettingsError(file, [f"{source}: an emulated run cannot read a real bucket: name a local copy"])
