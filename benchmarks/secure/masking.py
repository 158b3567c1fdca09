"""The CPU time of secure aggregation, compared with Flower's SecAgg+, for `secure_aggregation.py`.

One round with a float32 model runs in one process with one thread. The `dropped` clients send no update. A round of up
to ten clients runs nine times, alternating between the two systems, and the medians are returned.

For fedbucket, the client time covers `masked_file` and `answer_for`, averaged over three clients. The server time
covers the parent's handler `aggregate`, which fixes the list of updates to average, collects the clients' secret
shares of the masks, removes the masks and writes the next model. Drawing the DP noise is timed separately (`noise_s`),
because Flower adds no noise.

Flower is measured by `flower_masking.py`, in a separate environment.
"""

import json
import os
import subprocess
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from benchmarks.environments import flower_python
from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.aggregator.rounds import Parent
from fedbucket.client.masking.answer import answer_for
from fedbucket.client.masking.party import Party
from fedbucket.client.masking.private_key import public_line
from fedbucket.client.masking.upload import masked_file
from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.client.privacy.noise import system_normals
from fedbucket.protocol import keys
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.masking.binding import Binding
from fedbucket.protocol.masking.numbers import fixed_point_of
from fedbucket.protocol.records import UnmaskRequest
from fedbucket.protocol.settings import FederationSettings, validate
from fedbucket.protocol.stores.memory import MemoryStore
from fedbucket.protocol.weights import layout

NAME = "masked"
EXAMPLES = 100
SETTINGS: dict[str, Any] = {
    "name": NAME,
    "rounds": 40,  # determines the noise per round; only round 0 is run
    "train": {"learning_rate": 1.0},
    "privacy": {
        "mechanism": "ornstein-uhlenbeck",
        "unit": "example",
        "epsilon": 1.0,
        "delta": 1e-5,
        "clip_norm": 1.0,
    },
    "secure_aggregation": {"colluding": 1},
}
_TIMED_CLIENTS = 3  # the client time is the mean over this many clients
_FEW_CLIENTS = 10  # a round with up to this many clients is repeated
_REPEATS = 9


@dataclass(frozen=True)
class Task:
    """A round to be measured."""

    clients: int
    dropped: int
    parameters: int


def cost_rows(tasks: list[Task], cache: Path) -> list[dict[str, Any]]:
    """Return a row of median CPU times for each task and system. Flower is installed in the folder `cache`."""
    _measure_fedbucket(Task(clients=5, dropped=1, parameters=1000))  # a warm-up, for the imports
    rows = []
    for task in tasks:
        our_runs = []
        flower_runs = []
        for _ in range(_REPEATS if task.clients <= _FEW_CLIENTS else 1):
            our_runs.append(_measure_fedbucket(task))
            flower_runs.append(_measure_flower(task, cache))
        rows += [_row("fedbucket", task, our_runs), _row("flower", task, flower_runs)]
    return rows


def _row(system: str, task: Task, runs: Sequence[dict[str, float]]) -> dict[str, Any]:
    labels = {"system": system, "clients": task.clients, "dropped": task.dropped, "parameters": task.parameters}
    medians = {}
    for name in runs[0]:
        samples = [run[name] for run in runs]
        medians[name] = round(median(samples), 4)
    return labels | medians


def _measure_flower(task: Task, cache: Path) -> dict[str, float]:
    command = [str(flower_python(cache)), "-W", "ignore", "-m", "benchmarks.secure.flower_masking"]
    command += [str(task.clients), str(task.dropped), str(task.parameters)]
    environment = os.environ | {"OPENBLAS_NUM_THREADS": "1"}
    process = subprocess.run(command, cwd=Path(__file__).parents[2], env=environment, capture_output=True, text=True)
    if process.returncode:
        raise RuntimeError(f"Flower failed: {process.stderr[-2000:]}")
    figures: dict[str, float] = json.loads(process.stdout.splitlines()[-1])
    return figures


def _measure_fedbucket(task: Task) -> dict[str, float]:
    """Return the CPU times of a round with fedbucket, and check its model against the unmasked updates."""
    round_ = Round(task)
    masking_seconds = [round_.upload(client) for client in round_.present]
    round_.time += round_.settings.round.deadline  # the parent waits for the dropped clients until the deadline
    server_seconds = _seconds(round_.aggregate)  # fixes the list of updates and requests the shares
    answer_seconds = [round_.answer(client) for client in round_.present]
    server_seconds += _seconds(round_.aggregate)  # removes the masks and writes the model
    round_.check()
    mean_masking_seconds = np.mean(masking_seconds[:_TIMED_CLIENTS])
    mean_answer_seconds = np.mean(answer_seconds[:_TIMED_CLIENTS])
    return {
        "client_s": float(mean_masking_seconds + mean_answer_seconds),
        "noise_s": float(np.mean(round_.noise_seconds[:_TIMED_CLIENTS])),
        "server_s": server_seconds,
        "upload_bytes": round_.store.stat(str(keys.Answer(NAME, round_.present[0], 0))).size,
    }


class Round:
    """Round 0 of a federation whose clients send random updates.

    Attributes:
        present: the clients that are not dropped.
        noise_seconds: the CPU time that each client took to add its noise.
        time: the time on the bucket's clock.
    """

    def __init__(self, task: Task) -> None:
        names = [f"client-{number:03d}" for number in range(task.clients)]
        self._private_keys = {name: X25519PrivateKey.generate() for name in names}
        self._sum = np.zeros(task.parameters)
        self.present = names[task.dropped :]
        self.noise_seconds = list[float]()
        self.time = 0.0
        roster = [{"id": name, "examples": EXAMPLES, "key": public_line(self._private_keys[name])} for name in names]
        round_settings = {"quorum": len(self.present), "deadline": 60}
        self.settings = validate(FederationSettings, SETTINGS | {"client": roster, "round": round_settings}, NAME)
        self.store = MemoryStore(lambda: self.time)
        self._parent = Parent(self.store, lambda _: self.store, time_limit=0)
        weights = {"weights": np.zeros(task.parameters, np.float32)}
        self._model = layout.dump(weights, {"federation": NAME, "round": "0"})
        parent_rounds.start(self.store, self.settings, self._model)

    def upload(self, client: str) -> float:
        """Upload a client's masked update, and let the parent validate it. Return the CPU seconds of the masking."""
        mechanism = mechanism_of(self.settings, client)
        assert mechanism is not None, "SETTINGS has a privacy mechanism"
        update = {"weights": np.random.default_rng().uniform(-1e-3, 1e-3, self._sum.size)}
        start = time.process_time()
        noised, statement = mechanism.release_share(update, system_normals)
        self.noise_seconds.append(time.process_time() - start)
        self._sum += noised["weights"]
        metadata = {"federation": NAME, "round": "0", "client": client, "privacy": json.dumps(statement)}
        start = time.process_time()
        file = masked_file(self._party(client), os.urandom, noised, self._model, metadata)
        seconds = time.process_time() - start
        key = keys.Answer(NAME, client, 0)
        self.store.create(str(key), file)
        parent_rounds.record(self._parent, key)
        return seconds

    def aggregate(self) -> None:
        """Run the parent's next step."""
        parent_rounds.aggregate(self._parent, NAME, 0, "event")

    def answer(self, client: str) -> float:
        """Upload a client's shares of the masks, and return the CPU seconds of computing them."""
        request_key = str(keys.UnmaskRequest(NAME, client, 0))
        start = time.process_time()
        request = UnmaskRequest.from_bytes(self.store.read(request_key), request_key)
        shares = answer_for(self._party(client), request).to_bytes()
        seconds = time.process_time() - start
        self.store.create(str(keys.UnmaskAnswer(NAME, client, 0)), shares)
        return seconds

    def check(self) -> None:
        """Raise AssertionError unless the next model is the mean of the noisy updates."""
        model = layout.load(self.store.read(str(keys.Model(NAME, 1))))["weights"]
        rounding = fixed_point_of(self.settings).step / EXAMPLES  # each update is rounded by less than a step
        # `release_share` has multiplied each update by its client's number of examples.
        np.testing.assert_allclose(model, self._sum / (EXAMPLES * len(self.present)), rtol=0, atol=rounding)

    def _party(self, client: str) -> Party:
        """Return what a client needs for masking: its key, and the round and model to which its secrets are bound."""
        binding = Binding(self.settings.sha256, round=0, model_sha256=sha256(self._model))
        return Party(self.settings, client, self._private_keys[client], binding)


def _seconds(work: Callable[[], None]) -> float:
    start = time.process_time()
    work()
    return time.process_time() - start
