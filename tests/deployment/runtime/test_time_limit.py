"""Eight seconds of training finish in a function with a limit of five seconds.

The training resumes in successive real processes, and one of these processes is killed.
"""

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.aggregator.rounds import Parent
from fedbucket.client.assignment import Assignment
from fedbucket.client.checkpoints import NO_CHECKPOINTS
from fedbucket.client.update import update_file
from fedbucket.networks.pytorch.model_weights.first_model import initial_model
from fedbucket.networks.pytorch.site_round import LocalTraining
from fedbucket.protocol import keys
from fedbucket.protocol.stores import exists, open_store
from tests.deployment.runtime.invocation import PAUSED
from tests.support.neural.task_file import task, write_data, write_task
from tests.support.settings import client_settings, federation_settings

TIME_LIMIT = 5
SECONDS_PER_STEP = 0.1
STEPS = 80
STEPS_PER_EPOCH = 4  # `write_data` writes 12 examples, and a batch has 3
PATIENCE = 120  # seconds; only a test that is broken waits so long
SETTINGS = federation_settings(
    ["alder"],
    quorum=1,
    train={"learning_rate": 0.1, "local_epochs": STEPS // STEPS_PER_EPOCH, "batch_size": 3, "momentum": 0.9},
)
SLOW_LOSS = """
    import os, time

    def loss(output, target):
        time.sleep(float(os.environ.get("SECONDS_PER_STEP", "0")))
        return torch.nn.functional.cross_entropy(output, target)
"""


@contextmanager
def invocation(toml: Path) -> Iterator[subprocess.Popen[bytes]]:
    command = [sys.executable, "-m", "tests.deployment.runtime.invocation", str(toml)]
    with subprocess.Popen(command, env={**os.environ, "SECONDS_PER_STEP": str(SECONDS_PER_STEP)}) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.slow
def test_training_across_invocations_gives_the_same_update(tmp_path: Path):
    write_task(tmp_path, SLOW_LOSS)
    write_data(tmp_path / "own.npz")
    parent, inbox, state = (open_store((tmp_path / name).as_uri()) for name in ("parent", "inbox", "state"))
    client = client_settings("alder", SETTINGS).model_copy(update={"data": "own.npz"})
    toml = tmp_path / "client.toml"
    toml.write_text(
        f'id = "alder"\ndata = "own.npz"\nstate = "{state.url}"\ninbox = "{inbox.url}"\ntime_limit = {TIME_LIMIT}\n'
        f'[[agreement]]\nfederation = "orchard"\ntask = "task.py"\nparent = "{parent.url}"\n'
        f'settings_sha256 = "{SETTINGS.sha256}"\n'
    )
    model = initial_model(task(tmp_path, SLOW_LOSS), SETTINGS)
    parent_rounds.start(parent, SETTINGS, model)
    parent_rounds.publish(Parent(parent, lambda _: inbox, time_limit=TIME_LIMIT), "orchard", 0)
    update = str(keys.Answer("orchard", "alder", 0))

    with invocation(toml) as process:  # killed without warning, as when its machine is lost
        deadline = time.monotonic() + PATIENCE
        while not any(state.list(keys.checkpoints("orchard", 0))):
            assert time.monotonic() < deadline
            assert process.poll() is None
            time.sleep(0.02)
        process.kill()
    statuses = []
    while not exists(parent, update):
        with invocation(toml) as process:
            statuses.append(process.wait(PATIENCE))
        assert statuses[-1] in (0, PAUSED)
    assert statuses[-1] == 0
    assert PAUSED in statuses

    # Uninterrupted training must give the same file.
    learn = LocalTraining(client, tmp_path, no_noise, no_noise)
    learned = learn(
        Assignment(client.agreement[0], SETTINGS, round=0, model=model, mechanism=None, checkpointer=NO_CHECKPOINTS)
    )
    expected = update_file(
        "alder", no_noise, account=None, federation="orchard", round_=0, model=model, learned=learned
    )
    assert parent.read(update) == expected


def no_noise(count: int) -> object:
    raise AssertionError(f"{count} draws of noise in a training without privacy")
