"""What masks cost a client and the parent, beside Flower's SecAgg+, for `benchmarks.secure_aggregation`.

One round of K clients with a float32 model of d parameters, in one process with one thread, in processor seconds: other
work on the machine adds little to them. All clients upload; `dropped` ones do so too late. Rounds of ten clients run
nine times, both systems in turn, and the medians are returned.

fedbucket: a client's seconds are those of `masked_file` and `answer_for`, the mean of three clients. The parent's are
those of its handler `aggregate`: it freezes the cohort, asks for shares, checks them, removes the masks and writes the
next model. Noise is drawn before, and apart (`noise_s`): Flower has none.

Flower: `benchmarks.flower_masking`, in an environment of its own.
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

from benchmarks.environments import FLOWER, flower_python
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
from fedbucket.protocol.records import UnmaskRequest
from fedbucket.protocol.settings import FederationSettings, validate
from fedbucket.protocol.stores.memory import MemoryStore
from fedbucket.protocol.weights import layout

NAME = "masked"
EXAMPLES = 100
SETTINGS: dict[str, Any] = {
    "name": NAME,
    "rounds": 40,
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
_TIMED = 3  # clients whose seconds are counted
_FEW, _REPEATED = 10, 9  # clients of a round that is short enough to be measured so often


@dataclass(frozen=True)
class Task:
    """A round to be measured."""

    clients: int
    dropped: int
    parameters: int


def cost_rows(tasks: list[Task], cache: Path) -> list[dict[str, Any]]:
    """Return a row for each task and system."""
    ours(Task(5, 1, 1000))  # what is imported and compiled once is no round's work
    rows = []
    for task in tasks:
        times = _REPEATED if task.clients <= _FEW else 1
        both = [(ours(task), _flowers(task, cache)) for _ in range(times)]  # alternating, for both to have the same
        rows += [
            _row(system, task, found)
            for system, found in zip(("fedbucket", "flower"), zip(*both, strict=True), strict=True)
        ]
    return rows


def _row(system: str, task: Task, found: Sequence[dict[str, float]]) -> dict[str, Any]:
    where = {"system": system, "clients": task.clients, "dropped": task.dropped, "parameters": task.parameters}
    return where | {name: round(median(each[name] for each in found), 4) for name in found[0]}


def _flowers(task: Task, cache: Path) -> dict[str, float]:
    command = [str(flower_python(cache)), "-W", "ignore", "-m", "benchmarks.secure.flower_masking"]
    command += [str(task.clients), str(task.dropped), str(task.parameters)]
    alone = os.environ | {"OPENBLAS_NUM_THREADS": "1"}
    done = subprocess.run(command, cwd=Path(__file__).parents[2], env=alone, capture_output=True, text=True)
    if done.returncode:
        raise RuntimeError(f"{FLOWER[0]}: {done.stderr[-2000:]}")
    found: dict[str, float] = json.loads(done.stdout.splitlines()[-1])
    return found


def ours(task: Task) -> dict[str, float]:
    """Return what a round takes with fedbucket; its model is held against the sum of the updates without masks."""
    round_ = _Round(task)
    masked = [round_.upload(client) for client in round_.present]
    round_.time += round_.settings.round.deadline
    server = _seconds(round_.aggregate)
    answered = [round_.answer(client) for client in round_.present]
    server += _seconds(round_.aggregate)
    round_.check()
    return {
        "client_s": float(np.mean(masked[:_TIMED]) + np.mean(answered[:_TIMED])),
        "noise_s": float(np.mean(round_.noises[:_TIMED])),
        "server_s": server,
        "upload_bytes": round_.store.stat(str(keys.Answer(NAME, round_.present[0], 0))).size,
    }


class _Round:
    """Round 0 of a federation whose clients have learned random numbers.

    Attributes:
        present: the clients that are not dropped.
        noises: the seconds in which each client drew its noise.
        time: what the bucket's clock shows.
    """

    def __init__(self, task: Task) -> None:
        names = [f"client-{number:03d}" for number in range(task.clients)]
        self._secrets = {name: X25519PrivateKey.generate() for name in names}
        self._sum = np.zeros(task.parameters)
        self.present = names[task.dropped :]
        self.noises = list[float]()
        self.time = 0.0
        roster = [{"id": name, "examples": EXAMPLES, "key": public_line(self._secrets[name])} for name in names]
        quorum = {"quorum": len(self.present), "deadline": 60}
        self.settings = validate(FederationSettings, SETTINGS | {"client": roster, "round": quorum}, NAME)
        self.store = MemoryStore(lambda: self.time)
        self._parent = Parent(self.store, lambda _: self.store, time_limit=0)
        weights = {"weights": np.zeros(task.parameters, np.float32)}
        self._model = layout.dump(weights, {"federation": NAME, "round": "0"})
        parent_rounds.start(self.store, self.settings, self._model)

    def upload(self, client: str) -> float:
        """Upload a client's masked update, have it recorded, and return the seconds that the masks took."""
        mechanism = mechanism_of(self.settings, client)
        assert mechanism is not None, "the settings have one"
        learned = {"weights": np.random.default_rng().uniform(-1e-3, 1e-3, self._sum.size)}
        began = time.process_time()
        noised, statement = mechanism.release_share(learned, system_normals)
        self.noises.append(time.process_time() - began)
        self._sum += noised["weights"]
        metadata = {"federation": NAME, "round": "0", "client": client, "privacy": json.dumps(statement)}
        began = time.process_time()
        file = masked_file(self._party(client), os.urandom, noised, self._model, metadata)
        taken = time.process_time() - began
        key = keys.Answer(NAME, client, 0)
        self.store.create(str(key), file)
        parent_rounds.record(self._parent, key)
        return taken

    def aggregate(self) -> None:
        """Do what the parent does of it now."""
        parent_rounds.aggregate(self._parent, NAME, 0, "event")

    def answer(self, client: str) -> float:
        """Upload a client's shares of the masks, and return the seconds that they took."""
        asked = str(keys.UnmaskRequest(NAME, client, 0))
        began = time.process_time()
        request = UnmaskRequest.from_bytes(self.store.read(asked), asked)
        given = answer_for(self._party(client), request).to_bytes()
        taken = time.process_time() - began
        self.store.create(str(keys.UnmaskAnswer(NAME, client, 0)), given)
        return taken

    def check(self) -> None:
        """Raise AssertionError unless the next model is the mean."""
        made = layout.load(self.store.read(str(keys.Model(NAME, 1))))["weights"]
        np.testing.assert_allclose(made, self._sum / (EXAMPLES * len(self.present)), rtol=0, atol=1e-3)

    def _party(self, client: str) -> Party:
        return Party(
            self.settings, client, self._secrets[client], Binding(self.settings.sha256, 0, sha256(self._model))
        )


def _seconds(work: Callable[[], None]) -> float:
    began = time.process_time()
    work()
    return time.process_time() - began
