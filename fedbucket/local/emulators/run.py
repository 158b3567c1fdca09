"""`fedbucket run --emulators`: run a federation across the emulated clouds, and compare it with a local run."""

import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, TextIO

from fedbucket.aggregator import rounds
from fedbucket.local.delivery import Chaos, Queue
from fedbucket.local.emulators import results
from fedbucket.local.emulators.azure_tools import list_missing_tools, require_azure_tools
from fedbucket.local.emulators.events.router import Router
from fedbucket.local.emulators.functions import Functions
from fedbucket.local.emulators.placement import Cloud, Placement
from fedbucket.local.emulators.preparation import prepare_run
from fedbucket.local.emulators.run_folder import EmulatedRun, claim_folder
from fedbucket.local.emulators.storage import in_environment, list_variables, running_storage
from fedbucket.local.emulators.watch import BucketRecorder
from fedbucket.local.federation import LocalFederation
from fedbucket.local.pool import Pool
from fedbucket.local.progress import Progress
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.origins import record_file_origin
from fedbucket.protocol.errors import RunStopped
from fedbucket.protocol.public import participants
from fedbucket.protocol.stores import open_store
from fedbucket.reports.runs.folder import FederationFolder, RunFolder, read_folder
from fedbucket.reports.runs.journal import read_rounds
from fedbucket.reports.runs.lock import lock_run

__all__ = ["in_environment", "run_emulated"]

_STALL_TIMEOUT = 300.0  # seconds without any new object in the parent bucket, after which something must be wrong


def run_emulated(
    federation: Path,
    parent: Cloud,
    out: Path | None = None,
    init: Path | None = None,
    chaos: int | None = None,
    show: TextIO | None = None,
) -> tuple[RunFolder, dict[str, Any]]:
    """Run a federation across emulated clouds, and then again as a plain local run, to compare the models.

    Args:
        federation: the path of federation.toml.
        parent: the cloud of the parent bucket and its functions.
        out: the run's folder, from which an earlier emulated run is removed; runs/NAME if None.
        init: a weight file to start from, instead of the task's initial weights.
        chaos: the seed for delaying, repeating and reordering events; None delivers each once.
        show: the stream to which progress is printed; None prints nothing.

    Returns:
        The run's folder and the content of its summary.json.

    Raises:
        SettingsError: the settings are invalid.
        RunStopped: the run makes no progress, or would overwrite files that no emulated run has written.
    """
    folder = read_folder(federation)
    if folder.settings.is_external:
        # The sites train with their own scripts, which this command cannot run. Trying to load their missing task
        # raises an error that names the commands to use instead.
        folder.kind.load_task()
    progress = Progress(show, folder.settings.total_rounds)
    placement = _choose_placement(folder, parent, progress)
    run = EmulatedRun((out or Path("runs") / folder.settings.name).resolve())
    with claim_folder(run, keep_earlier=False):
        # `published` is `folder` with the settings adapted to the emulated clouds, and `model` is global model 0.
        published, model = prepare_run(placement, run, init, progress.note)

        def list_participants(round_: int) -> Sequence[str]:
            return participants(open_store(placement.parent_bucket), published.settings, round_)

        _, _, bucket_name = placement.parent_bucket.partition("://")
        recorder = BucketRecorder(bucket_name, progress, list_participants)
        if init is not None:
            record_file_origin(run.parent, published.settings)
        _run_to_end(placement, run, model, recorder, chaos)
        progress.end()

        extra_fields: dict[str, Any] = {
            "last_upload_to_model_seconds": results.seconds_to_model(recorder.created, folder.settings.name),
        }
        extra_fields |= _compare_with_local(folder, run, model, progress)
        return run, results.score_run(published, run, progress, extra_fields)


def _choose_placement(folder: FederationFolder, parent: Cloud, progress: Progress) -> Placement:
    if parent == "azure":
        require_azure_tools()
    if not list_missing_tools():
        return Placement(folder, parent)
    progress.note("no site runs in Azure, because tools are missing: run with `--emulators azure` to list them")
    return Placement(folder, parent, clouds=("gcp",))


def _run_to_end(
    placement: Placement, run: EmulatedRun, model: bytes, recorder: BucketRecorder, chaos: int | None
) -> None:
    """Run the storage, the functions and the router until the federation ends, and copy the buckets.

    The router delivers the buckets' events to the functions, as Pub/Sub and Event Grid do in the real clouds.
    """
    started_at = time.time()
    settings = placement.settings()
    faults = None if chaos is None else Chaos(chaos)
    with (
        Router(faults, dead_letters=run.dead_letters) as router,
        running_storage(placement, run, router, recorder.record_event) as emulators,
    ):
        functions = Functions(placement, list_variables(emulators), run.logs, router)
        with functions.running(settings):
            rounds.start(open_store(placement.parent_bucket), settings, model)
            if not recorder.wait_for(str(keys.Finished(settings.name)), _STALL_TIMEOUT):
                raise RunStopped(
                    f"nothing was created for {_STALL_TIMEOUT:.0f} s; the functions' logs are in {run.logs}"
                )
        results.copy_buckets(placement, run, started_at)


def _compare_with_local(folder: FederationFolder, run: RunFolder, model: bytes, progress: Progress) -> dict[str, Any]:
    """Repeat the run without emulators, and return the comparison's fields of summary.json.

    The fields call this second run "embedded". They give its accuracy, and whether both runs produced the same model.
    """
    embedded = RunFolder(run.path / "embedded")
    embedded.path.mkdir()
    progress.note("running the study again without emulators, to compare the models")
    with lock_run(embedded), Pool(folder, embedded) as pool:
        silent_progress = Progress(None, 0)
        LocalFederation(folder, embedded, pool, Queue(chaos=None), silent_progress).run(model)
    round_records = read_rounds(embedded.rounds)
    is_same_model = results.final_model(run) == results.final_model(embedded)
    return {
        # Two private runs draw different noise, so their models cannot be compared.
        "same_model_as_embedded": None if folder.settings.uses_dp else is_same_model,
        "embedded_accuracy": round_records[-1]["accuracy"] if round_records else None,
    }
