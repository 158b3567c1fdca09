"""Run an example's federation in this process, with the production handlers and with buckets in memory.

The benchmarks and `examples.poisoned` use this to run many federations quickly. Only the events are simulated: in each
turn, every client's timer fires, and then the parent's timer.
"""

import tomllib
from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from types import MappingProxyType

import torch
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from torch.utils.data import TensorDataset

from examples.prepare import BASELINE, Data, settings_toml, write_data
from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.aggregator.rounds import Parent
from fedbucket.client import rounds as client_rounds
from fedbucket.client.assignment import Learn
from fedbucket.client.checkpoints import Pace
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.client.privacy.noise import system_normals, system_uniforms
from fedbucket.client.rounds import Client
from fedbucket.comparisons.baselines.networks.convergence import train_to_convergence
from fedbucket.networks.pytorch.checks.examples import training_data
from fedbucket.networks.pytorch.metrics.evaluation import evaluate
from fedbucket.networks.pytorch.model_weights.first_model import initial_model
from fedbucket.networks.pytorch.model_weights.weights import load_into
from fedbucket.networks.pytorch.site_round import LocalTraining
from fedbucket.networks.pytorch.user_task.task import Task, load_task
from fedbucket.protocol import keys
from fedbucket.protocol.settings import (
    Agreement,
    Budget,
    ClientSettings,
    FederationSettings,
    NoPrivacy,
    Privacy,
    TrainSettings,
    validate,
)
from fedbucket.protocol.settings.drafts import complete_draft
from fedbucket.protocol.stores import exists
from fedbucket.protocol.stores.memory import MemoryStore

_FEDERATION_NAME = "priced"  # an arbitrary name
_DATASET_NAME = "data"  # names each client's privacy ledger
# In a cloud, a handler waits this many seconds before it takes over work that another call may still be doing. Here no
# two calls overlap.
_TIME_LIMIT = 0


@dataclass(frozen=True)
class Example:
    """One of the example federations in examples/.

    Attributes:
        path: its folder, with task.py and the settings.
        partition_data: given a seed, returns each client's examples and the test set.
    """

    path: Path
    partition_data: Callable[[int], tuple[dict[str, Data], Data]]


@dataclass(frozen=True)
class Partition:
    """An example's data for one seed, divided among the clients and written to one file each in `folder`."""

    example: Example
    seed: int
    folder: Path
    clients: dict[str, Data]
    test: Data

    @property
    def task(self) -> Task:
        return load_task(self.example.path / "task.py")

    def settings(self, epsilon: float | None, rounds: int | None = None) -> FederationSettings:
        """Return the example's settings with this ε (None for no privacy) and, if given, this number of rounds."""
        content = tomllib.loads(settings_toml(self.example.path, _FEDERATION_NAME, self.seed, epsilon, self.clients))
        if rounds:
            content["rounds"] = rounds
        source = str(self.example.path)
        return validate(FederationSettings, complete_draft(content, source), source)

    def metrics(self, model: torch.nn.Module, test: Data | None = None) -> dict[str, float]:
        """Return the task's metrics of `model` on `test`, which defaults to the common test set."""
        test = test or self.test
        dataset = TensorDataset(torch.from_numpy(test.inputs), torch.from_numpy(test.targets))
        return evaluate(self.task, model, dataset, "cpu")

    def accuracy(self, model: torch.nn.Module) -> float:
        """Return the accuracy of `model` on the test set."""
        return self.metrics(model)["accuracy"]

    def trained(self, clients: list[str]) -> torch.nn.Module:
        """Return one model trained to convergence, without noise, on the data of `clients`."""
        task = self.task
        datasets = [training_data(task, self._data_path(client), Path()) for client in clients]
        train = TrainSettings.model_validate(tomllib.loads(BASELINE)["baseline_train"])
        return train_to_convergence(task, datasets, train, self.seed, "cpu")

    def baseline(self, clients: list[str]) -> float:
        """Return the accuracy of one model trained to convergence, without noise, on the data of `clients`."""
        return self.accuracy(self.trained(clients))

    def federated(self, settings: FederationSettings) -> float:
        """Return the accuracy of the last model of a whole run."""
        return self.accuracy_of(self.models(settings)[-1])

    def models(
        self,
        settings: FederationSettings,
        wrap_learn: "LearnWrapper" = lambda _, learn: learn,
        secrets: Mapping[str, X25519PrivateKey] = MappingProxyType({}),
    ) -> list[bytes]:
        """Return the global models of a whole run, model 0 first. The last two arguments are passed on to `run`."""
        paths = {client: self._data_path(client) for client in self.clients}
        return run(settings, self.task, paths, wrap_learn, secrets)

    def loaded(self, file: bytes) -> torch.nn.Module:
        """Return the task's model with the weights of a weight file."""
        model = self.task.model(seed=0)
        load_into(model, file)
        return model

    def accuracy_of(self, file: bytes) -> float:
        """Return the `accuracy` of a weight file."""
        return self.accuracy(self.loaded(file))

    def _data_path(self, client: str) -> str:
        return str(self.folder / f"{client}.npz")


def write_partition(example: Example, seed: int, folder: Path) -> Partition:
    """Divide the example's data among its clients, and write them to `folder`."""
    clients, test = example.partition_data(seed)
    write_data(folder, clients)
    return Partition(example, seed, folder, clients, test)


LearnWrapper = Callable[[str, Learn], Learn]
"""Given a client's id and its honest training function, returns the training function that it uses instead."""


def run(
    settings: FederationSettings,
    task: Task,
    data: dict[str, str],
    wrap_learn: LearnWrapper = lambda _, learn: learn,
    secrets: Mapping[str, X25519PrivateKey] = MappingProxyType({}),
) -> list[bytes]:
    """Run a federation to its end and return its global models, model 0 first.

    Args:
        data: the path of each client's data file.
        wrap_learn: given a client and its honest training function, returns the function to use instead.
        secrets: each client's private masking key.
    """
    parent = _empty_store()
    inboxes = defaultdict[str, MemoryStore](_empty_store)
    clients = []
    for name in settings.roster:
        client = _build_client(settings, name, task, data[name], parent, wrap_learn)
        if name in secrets:
            client = _with_masking_key(client, secrets[name])
        clients.append(client)

    parent_rounds.start(parent, settings, initial_model(task, settings))
    turns_per_round = 2 if secrets else 1  # unmasking takes a second turn
    for turn in range(settings.total_rounds * turns_per_round + 1):  # in the extra turn, the parent finishes the run
        for client in clients:
            client_rounds.sweep(client)
        parent_rounds.sweep(Parent(parent, lambda url: inboxes[url], time_limit=_TIME_LIMIT), f"timer:{turn}")
    assert exists(parent, str(keys.Finished(settings.name)))
    return [parent.read(info.key) for info in parent.list(keys.models(settings.name))]


def _empty_store() -> MemoryStore:
    """Return a bucket in memory, with a clock that never advances."""
    return MemoryStore(lambda: 0.0)


def _with_masking_key(client: Client, key: X25519PrivateKey) -> Client:
    return replace(client, open_key=lambda _: key)


def _build_client(
    settings: FederationSettings, name: str, task: Task, data: str, parent: MemoryStore, wrap_learn: LearnWrapper
) -> Client:
    client_settings = _client_settings(settings, name, task, data)
    state = _empty_store()
    budget = client_settings.budget
    if budget is not None:
        Ledger(state, _DATASET_NAME).open(budget.unit, budget.adjacency, nonce=bytes(32))
    return Client(
        settings=client_settings,
        open_parent=lambda _: parent,
        inbox=None,
        state=state,
        learn=wrap_learn(name, LocalTraining(client_settings, Path(), system_normals, system_uniforms)),
        normals=system_normals,
        time_limit=_TIME_LIMIT,
        pace=Pace(clock=lambda: 0.0),  # training never pauses
    )


def _client_settings(settings: FederationSettings, name: str, task: Task, data: str) -> ClientSettings:
    """Return the settings of a client that agrees to the federation. With DP, its budget covers exactly this study."""
    privacy: Privacy = settings.privacy
    dp = None if isinstance(privacy, NoPrivacy) else privacy
    agreement = Agreement(
        federation=settings.name,
        task=str(task.path),
        settings_sha256=settings.sha256,
        key="env:KEY" if settings.secure_aggregation else None,  # a placeholder: `_with_masking_key` supplies the key
        mechanisms=(privacy.mechanism,),
        max_epsilon=None if dp is None else dp.epsilon,
    )
    budget = None
    if dp is not None:
        budget = Budget(unit=dp.unit, adjacency=dp.adjacency, epsilon=dp.epsilon, delta=dp.delta)
    return ClientSettings(id=name, data=data, dataset=_DATASET_NAME, budget=budget, agreement=(agreement,))
