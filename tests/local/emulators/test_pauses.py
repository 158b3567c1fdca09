"""In Google's function host, training that exceeds the time limit pauses and resumes without logging an error."""

import json
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from zipfile import ZipFile

import pytest

import emulation
from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.aggregator.rounds import Parent
from fedbucket.deployment.cloud.packaging import package
from fedbucket.local.emulators.stores.buckets import make_bucket
from fedbucket.networks.pytorch.model_weights.first_model import initial_model
from fedbucket.protocol import keys
from fedbucket.protocol.stores import exists, open_store
from tests.support.neural.task_file import task, write_data
from tests.support.patience import until
from tests.support.settings import federation_settings

SLOW = """
    import time

    def loss(output, target):
        time.sleep(0.1)
        return torch.nn.functional.cross_entropy(output, target)
"""
SETTINGS = federation_settings(["alder"], quorum=1, train={"learning_rate": 0.1, "local_epochs": 5, "batch_size": 3})


def client_toml(folder: Path) -> str:
    """Return settings under which the function pauses after 0.75 s, three quarters of its time limit.

    The task takes twenty steps of 0.1 s: five epochs over 12 rows, in batches of 3.
    """
    return (
        f'id = "alder"\ndata = "{write_data(folder / "own.npz")}"\nstate = "{(folder / "state").as_uri()}"\n'
        f'inbox = "gs://alder"\ntime_limit = 1\n[[agreement]]\nfederation = "orchard"\ntask = "task.py"\n'
        f'parent = "{(folder / "parent").as_uri()}"\nsettings_sha256 = "{SETTINGS.sha256}"\n'
    )


def outcomes(log: Path) -> Iterator[dict[str, Any]]:
    for line in log.read_text().splitlines():
        if not line.startswith("{"):
            continue
        record = json.loads(line)
        if "outcome" in record:
            yield record


@pytest.mark.slow
def test_long_training_resumes_by_redelivery(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    model = initial_model(task(tmp_path, SLOW), SETTINGS)
    zips = package("gcp", tmp_path / "zips", [tmp_path / "task.py"])
    with ZipFile(next(path for path in zips if path.stem.endswith("client"))) as content:
        content.extractall(tmp_path / "function")
    parent = open_store((tmp_path / "parent").as_uri())
    log = tmp_path / "client.log"
    with ExitStack() as running:
        router = running.enter_context(emulation.Router())
        storage = running.enter_context(emulation.gcs(router.gcs_object))
        for name, value in storage.items():
            monkeypatch.setenv(name, value)
        make_bucket("gs://alder")
        environment = {"FEDBUCKET_CLIENT": client_toml(tmp_path)}
        host = running.enter_context(emulation.gcp_function(tmp_path / "function", "on_object", environment, log))
        router.subscribe(emulation.PubSub("alder", host))
        parent_rounds.start(parent, SETTINGS, model)
        parent_rounds.publish(Parent(parent, open_store, time_limit=1), "orchard", 0)

        def has_answered() -> bool:
            return exists(parent, str(keys.Answer("orchard", "alder", 0)))

        until(has_answered)
        until(lambda: router.idle)
    *paused, done = outcomes(log)
    assert len(paused) >= 2
    assert {(line["outcome"], line["severity"]) for line in paused} == {("paused", "INFO")}
    assert done["outcome"] == "done"
    assert done["attempt"] == len(paused) + 1
    assert router.dead_letters == []
