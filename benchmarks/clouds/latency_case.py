"""Measure one case of `benchmarks.latency`. This runs as a subprocess, so that it can import another fedbucket version.

The arguments are the `Case` as JSON, and the file to write the results to.
"""

import json
import sys
import time
import tomllib
from collections import Counter
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from threading import Timer
from typing import Any

import numpy as np
import tomlkit

import fedbucket
from benchmarks.clouds.delaying_proxy import Request, delaying_proxy
from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.local.emulators.events.router import Router
from fedbucket.local.emulators.functions import Functions
from fedbucket.local.emulators.placement import Cloud, Placement
from fedbucket.local.emulators.preparation import prepare_run
from fedbucket.local.emulators.run_folder import EmulatedRun, claim_folder
from fedbucket.local.emulators.storage import list_variables, running_storage
from fedbucket.local.emulators.watch import BucketRecorder
from fedbucket.local.progress import Progress
from fedbucket.protocol import keys
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.stores import open_store
from fedbucket.reports.runs.folder import read_folder
from fedbucket.ui.cli import main as fedbucket_command

_WARM_UP_ROUNDS = 2
_SITES = 3
_ROWS = 1500  # per site
_INPUTS = 10
_LOG_TAIL = 2000  # the characters to print from each log of a stalled study
_STALL_TIMEOUT = 120.0  # seconds without a new object


@dataclass(frozen=True)
class Case:
    """One combination of the options of `benchmarks.latency`.

    Attributes:
        study: "table" for a table model, or "task" for the default PyTorch task.
        masks: whether the study uses secure aggregation.
        rounds: the maximum number of rounds to measure, after the warm-up.
        delay: the seconds that are added to each storage request.
        timer: the seconds between sweeps.
        event_delay: the seconds between an object's creation and its event.
    """

    cloud: Cloud
    study: str
    masks: bool
    rounds: int
    delay: float
    timer: float
    event_delay: float = 0.0


class DelayingRouter(Router):
    """Announces each new object after `delay` seconds."""

    def __init__(self, delay: float) -> None:
        super().__init__()
        self._delay = delay

    def gcs_object(self, resource: Mapping[str, Any]) -> None:
        Timer(self._delay, super().gcs_object, [resource]).start()

    def blob(self, event: Mapping[str, Any]) -> None:
        Timer(self._delay, super().blob, [event]).start()


@dataclass(frozen=True)
class _ProxiedPlacement(Placement):
    """Points the clients' functions to a separate proxy, so that their requests are not mixed with the parent's."""

    client_variables: dict[str, str]

    def secrets(self, client: str) -> dict[str, str]:
        """Add the proxy's address to the environment variables that only a client's functions get."""
        return super().secrets(client) | self.client_variables


def measure(case: Case, scratch: Path) -> dict[str, Any]:
    """Run the study's first rounds, and return the mean time and requests per round, without the warm-up rounds."""
    folder = read_folder(_create_study(case, scratch))
    # `client_variables` is filled below, once the clients' proxy is running.
    placement = _ProxiedPlacement(folder, case.cloud, client_variables={}, clouds=(case.cloud,), has_own_hardware=False)
    settings = placement.settings()
    rounds = range(_WARM_UP_ROUNDS, min(_WARM_UP_ROUNDS + case.rounds, settings.total_rounds))
    last_model = str(keys.Model(settings.name, rounds.stop))
    _, _, bucket_name = placement.parent_bucket.partition("://")
    no_progress = Progress(None, rounds=0)
    recorder = BucketRecorder(bucket_name, no_progress, lambda _: settings.roster)
    run = EmulatedRun(scratch / "run")
    parent_requests: list[Request] = []
    client_requests: list[Request] = []
    with claim_folder(run, keep_earlier=False), ExitStack() as stack:
        initial_weights = None  # use those that the study defines
        _, model = prepare_run(placement, run, initial_weights, print)
        router = stack.enter_context(DelayingRouter(case.event_delay))
        emulators = stack.enter_context(running_storage(placement, run, router, recorder.record_event))
        emulator_variables = list_variables(emulators)
        parent_variables = stack.enter_context(delaying_proxy(emulator_variables, case.delay, parent_requests))
        placement.client_variables.update(
            stack.enter_context(delaying_proxy(emulator_variables, case.delay, client_requests))
        )
        functions = Functions(placement, parent_variables, run.logs, router, case.timer)
        stack.enter_context(functions.running(settings))
        parent_rounds.start(open_store(placement.parent_bucket), settings, model)
        if not recorder.wait_for(last_model, _STALL_TIMEOUT):
            log_tails = [log.read_text()[-_LOG_TAIL:] for log in run.logs.glob("*.log")]
            logs = "\n".join(log_tails)
            sys.exit(f"The study has stalled. Its logs end with:\n{logs}")
        time.sleep(2 * case.delay)  # let the requests that are still in a proxy finish
    _require_all_answers(case, settings, rounds, recorder)

    start = recorder.created[str(keys.Model(settings.name, rounds.start))]
    end = recorder.created[last_model]
    client_kinds = Counter(request.kind for request in client_requests if start <= request.arrived < end)
    parent_kinds = Counter(request.kind for request in parent_requests if start <= request.arrived < end)
    client_rounds = len(rounds) * len(settings.roster)
    return {
        "checkout": str(Path(fedbucket.__file__).resolve().parents[1]),
        "rounds": len(rounds),
        "seconds": round((end - start) / len(rounds), 2),
        "client_requests": round(client_kinds.total() / client_rounds, 1),
        "parent_requests": round(parent_kinds.total() / len(rounds), 1),
        "breakdown": {
            "client": {kind: round(count / client_rounds, 2) for kind, count in client_kinds.most_common()},
            "parent": {kind: round(count / len(rounds), 2) for kind, count in parent_kinds.most_common()},
        },
    }


def _require_all_answers(case: Case, settings: FederationSettings, rounds: range, recorder: BucketRecorder) -> None:
    """Exit unless every client took part in every round. A skipped round would look fast."""
    for number in rounds:
        answers = [str(keys.Answer(settings.name, client, number)) for client in settings.roster]
        if not all(answer in recorder.created for answer in answers):
            sys.exit(f"Round {number} lacks a site's update")
        shares = [str(keys.UnmaskAnswer(settings.name, client, number)) for client in settings.roster]
        # Unmasking can finish before every client has sent its shares.
        if case.masks and not any(share in recorder.created for share in shares):
            sys.exit(f"Round {number} was not unmasked")


def _create_study(case: Case, scratch: Path) -> Path:
    """Create the private study that `fedbucket new` proposes, and return the path of its federation.toml."""
    arguments = ["new", str(scratch / "study"), "--epsilon", "4"]
    if case.study == "table":
        tables = [str(_write_table(scratch, site)) for site in range(_SITES)]
        arguments += ["--no-pairs", "--from", *tables]
    fedbucket_command.main(arguments, standalone_mode=False)
    federation = scratch / "study" / "federation.toml"
    if not case.masks:
        _remove_masks(federation)
    return federation


def _remove_masks(federation: Path) -> None:
    content = tomllib.loads(federation.read_text(encoding="utf-8"))
    del content["secure_aggregation"]
    for client in content["client"]:
        del client["key"]
    federation.write_text(tomlkit.dumps(content), encoding="utf-8")


def _write_table(folder: Path, site: int) -> Path:
    generator = np.random.default_rng(site)
    inputs = generator.normal(size=(_ROWS, _INPUTS))
    log_odds = inputs[:, 0] + inputs[:, 1]
    target = log_odds > generator.logistic(size=_ROWS)
    header = ",".join([*(f"x{column}" for column in range(_INPUTS)), "target"])
    path = folder / f"site-{site}.csv"
    np.savetxt(path, np.column_stack([inputs, target]), fmt="%.3g", delimiter=",", header=header, comments="")
    return path


if __name__ == "__main__":
    result_file = Path(sys.argv[2])
    figures = measure(Case(**json.loads(sys.argv[1])), result_file.parent)
    result_file.write_text(json.dumps(figures), encoding="utf-8")
