"""Run a federation with and without disturbances, and compare the models."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from threading import Event
from typing import Any

from fedbucket.aggregator import rounds
from fedbucket.local.delivery import Queue
from fedbucket.local.emulators.placement import Cloud
from fedbucket.local.federation import LocalFederation
from fedbucket.local.pool import Pool
from fedbucket.local.progress import Progress
from fedbucket.protocol import keys
from fedbucket.protocol.errors import StoreUnavailable
from fedbucket.protocol.public import newest_model
from fedbucket.protocol.stores import Store, exists, open_store
from fedbucket.reports.runs.folder import FederationFolder, RunFolder, read_folder
from fedbucket.reports.runs.lock import lock_run
from fedbucket.studies.create import new_federation
from tests.soak.disturbances import Disturbance, kills, outages
from tests.soak.world import OwnDisk, World, small_disk, world

NAME = "soak"
_STALL_TIMEOUT = 300.0  # seconds without a new model; far longer than any disturbance
_POLL_INTERVAL = 1.0  # seconds


@dataclass(frozen=True)
class Setup:
    """A federation to be run.

    Attributes:
        first: the file of global model 0.
        models: the expected SHA-256 of each global model's file, by round.
    """

    federation: FederationFolder
    first: bytes
    models: Mapping[int, str]


def run_undisturbed(folder: Path, rounds_: int) -> Setup:
    """Run three hospitals in one process, without differential privacy, to get the expected models."""
    new_federation(folder / NAME, epsilon=None, masked=False)
    settings = folder / NAME / "federation.toml"
    settings.write_text(settings.read_text().replace("rounds = 20", f"rounds = {rounds_}"))
    (folder / NAME / "local.toml").write_text("baselines = false\n")
    federation = read_folder(settings)
    run = RunFolder(folder / "undisturbed")
    run.path.mkdir()
    with lock_run(run), Pool(federation, run) as pool:
        first_model = pool.call("first_model")
        LocalFederation(federation, run, pool, Queue(chaos=None), Progress(out=None, rounds=0)).run(first_model)
    return Setup(federation, first_model, models_in(run.parent, rounds_))


def run_disturbed(setup: Setup, folder: Path, parent: Cloud, seed: int, scale: float = 1.0) -> dict[str, Any]:
    """Run the federation on emulated clouds, and disturb it until it finishes.

    Args:
        folder: a new folder for the run's files.
        parent: the cloud that hosts the parent.
        scale: multiplies the disturbances' durations and the pauses between them.

    Returns:
        A report, in which "done" lists the disturbances and "wrong" lists the problems.
    """
    folder.mkdir()
    history: list[dict[str, Any]] = []
    began = time.monotonic()
    finished = Event()
    with small_disk(folder / "disk") as disk:
        placement = OwnDisk(setup.federation, parent, disk / "state")
        with world(placement, folder, seed) as running, ThreadPoolExecutor(2) as pool:
            victims = running.victims
            store = open_store(placement.parent_bucket)
            rounds.start(store, placement.settings(), setup.first)
            plans = (kills(seed, victims, scale), outages(seed, victims, scale))
            futures = [pool.submit(_disturb, running, plan, finished, began, history) for plan in plans]
            try:
                newest = _wait_for_end(store)
            finally:
                finished.set()
            for future in futures:
                future.result()
            running.record_failed_processes([*running.hosts, *running.storage])
            problems = [*find_problems(store, setup.models, newest), *running.died]
    return {
        "seed": seed,
        "parent": parent,
        "rounds": len(setup.models) - 1,
        "seconds": round(time.monotonic() - began, 1),
        "done": sorted(history, key=lambda entry: entry["at"]),
        "lost_notifications": len(running.lost),
        "left_out": [] if victims.disks else ["full disk: this user may not mount one"],
        "wrong": problems,
    }


def _disturb(
    running: World, plan: Iterator[Disturbance], finished: Event, began: float, history: list[dict[str, Any]]
) -> None:
    """Apply the disturbances of `plan` one after another, and log each in `history`, until `finished` is set."""
    for disturbance in plan:
        if finished.wait(disturbance.after):
            return
        history.append(
            {
                "at": round(time.monotonic() - began, 2),
                "kind": disturbance.kind,
                "whom": disturbance.victim,
                "after": disturbance.after,
                "seconds": disturbance.seconds,
            }
        )
        with running.disturbed(disturbance):
            finished.wait(disturbance.seconds)


def _wait_for_end(store: Store) -> int:
    """Wait until the run finishes or stalls, and return the number of its newest model, or -1 if it saw none."""
    newest = -1
    last_progress = time.monotonic()
    while time.monotonic() - last_progress < _STALL_TIMEOUT:
        with suppress(StoreUnavailable):
            is_finished = exists(store, str(keys.Finished(NAME)))  # read first, so that the last model is seen
            current = newest_model(store, NAME)
            if current is not None and current > newest:
                newest = current
                last_progress = time.monotonic()
            if is_finished:
                break
        time.sleep(_POLL_INTERVAL)
    return newest


def find_problems(store: Store, expected: Mapping[int, str], newest: int) -> Sequence[str]:
    """Describe how a parent bucket, whose last model is `newest`, differs from the expected result."""
    final_round = max(expected)
    if newest != final_round or not exists(store, str(keys.Finished(NAME))):
        return [f"the run has stalled: model {newest} of {final_round}, and nothing new for {_STALL_TIMEOUT:.0f} s"]
    digests = models_in(store, final_round)
    wrong_models = [f"model {round_} differs" for round_ in expected if digests[round_] != expected[round_]]
    foreign_keys = [f"{info.key} is not a protocol key" for info in store.list("") if keys.parse(info.key) is None]
    return wrong_models + foreign_keys


def models_in(store: Store, rounds_: int) -> dict[int, str]:
    """Return for each round up to `rounds_` the SHA-256 of its global model's file."""
    digests = {}
    for round_ in range(rounds_ + 1):
        key = str(keys.Model(NAME, round_))
        digests[round_] = sha256(store.read(key)).hexdigest()
    return digests
