"""Building a deployed client from client.toml: valid and invalid settings, and lazy imports."""

import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from fedbucket.client import rounds
from fedbucket.client.device import check_device
from fedbucket.deployment.runtime.client_side import deployed, side
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.settings import ClientSettings
from fedbucket.protocol.triggers.events import ObjectCreated
from tests.support.neural.task_file import write_data, write_task
from tests.support.settings import client_settings, federation_settings

SETTINGS = federation_settings(["alder"], quorum=1)

NOTHING_TO_DO = """
import sys
from pathlib import Path
from fedbucket.client import rounds
from fedbucket.deployment.runtime.client_side import deployed
from fedbucket.protocol.settings import read_client

client = deployed(read_client(Path(sys.argv[1])), Path(), Path(), sys.argv[1])
rounds.sweep(client)
print("torch" in sys.modules)
"""


def make_settings(folder: Path, **changed: object) -> ClientSettings:
    settings = client_settings("alder", SETTINGS, parent=(folder / "parent").as_uri())
    return settings.model_copy(update={"state": (folder / "state").as_uri(), **changed})


@pytest.mark.lengthy
def test_a_client_that_finds_nothing_to_do_never_loads_torch(tmp_path: Path):
    (tmp_path / "client.toml").write_text(
        f'id = "alder"\ndata = "own.npz"\nstate = "{(tmp_path / "state").as_uri()}"\n'
        f'[[agreement]]\nfederation = "orchard"\ntask = "task.py"\nparent = "{(tmp_path / "parent").as_uri()}"\n'
    )
    command = [sys.executable, "-c", NOTHING_TO_DO, str(tmp_path / "client.toml")]
    process = subprocess.run(command, capture_output=True, text=True, check=False)
    assert process.stdout == "False\n", process.stderr


def test_client_reloads_a_fixed_task(tmp_path: Path):
    from fedbucket.aggregator.rounds import start
    from fedbucket.networks.pytorch.model_weights.first_model import initial_model
    from fedbucket.protocol import keys
    from fedbucket.protocol.stores import exists, open_store
    from tests.support.neural.task_file import task

    write_data(tmp_path / "own.npz")
    parent = open_store((tmp_path / "parent").as_uri())
    start(parent, SETTINGS, initial_model(task(tmp_path), SETTINGS))
    write_task(tmp_path, "def loss(output, target): raise ValueError('broken')")
    settings = make_settings(tmp_path, data="own.npz")
    # A client waits `time_limit` seconds before it retries a failed round. With 0, the next sweep retries at once.
    client = replace(deployed(settings, tmp_path, tmp_path / "cache", "own.toml"), time_limit=0)
    with pytest.raises(ExceptionGroup) as failed:
        rounds.sweep(client)
    assert "ValueError: broken" in str(failed.value.exceptions)
    write_task(tmp_path)
    rounds.sweep(client)
    assert exists(parent, str(keys.Answer("orchard", "alder", 0)))


def test_without_private_state_nothing_is_deployed(tmp_path: Path):
    with pytest.raises(SettingsError, match=r"own\.toml: 1 mistake\n  state: is missing: a bucket"):
        deployed(make_settings(tmp_path, state=None), tmp_path, tmp_path, "own.toml")


def test_an_agreement_without_a_parent_is_named(tmp_path: Path):
    client = deployed(make_settings(tmp_path), tmp_path, tmp_path, "own.toml")
    agreement = client.settings.agreement[0].model_copy(update={"parent": None})
    with pytest.raises(SettingsError, match="agreement on orchard: parent: is missing"):
        client.open_parent(agreement)


def test_only_a_function_has_a_training_deadline(tmp_path: Path):
    function = deployed(make_settings(tmp_path), tmp_path, tmp_path, "own.toml", is_function=True).pace
    machine = deployed(make_settings(tmp_path), tmp_path, tmp_path, "own.toml", is_function=False).pace
    # Both save after each quarter of the default time limit of 540 s. A function stops after three quarters.
    assert (function.save_every, function.stop_after) == (135, 405)
    assert (machine.save_every, machine.stop_after) == (135, float("inf"))


def test_timer_limit_keeps_the_checkpoint_interval(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    paces = []
    monkeypatch.setattr(rounds, "handle", lambda client, _: paces.append(client.pace))
    monkeypatch.setattr(rounds, "sweep", lambda client, _: paces.append(client.pace))
    toml = f'id = "alder"\ndata = "own.npz"\nstate = "{tmp_path.as_uri()}"\ntime_limit = "9m"\n'
    for more in ("", 'timer_limit = "1800s"\n'):
        functions = side({"FEDBUCKET_CLIENT": toml + more}, tmp_path, tmp_path)
        functions.handle(ObjectCreated("inbox", "a key", "an event"))
        functions.sweep("a firing")
    # Training stops after three quarters of its limit: 1,800 s for the sweep with `timer_limit`, otherwise 540 s.
    assert [(pace.save_every, pace.stop_after) for pace in paces] == [(135, 405), (135, 405), (135, 405), (135, 1350)]


@pytest.mark.parametrize("device", ["gpu", "cuda:", "cuda:x", "CPU", "", "mps:0", "cuda:0 "])
def test_invalid_device_name_is_refused(device: str):
    with pytest.raises(SettingsError, match=rf'device: expected "cpu", .*got "{device}"'):
        check_device(device, "own.toml")


def test_unavailable_device_names_the_fix():
    check_device("cpu", "own.toml")
    if not torch.cuda.is_available():
        with pytest.raises(
            SettingsError, match=r'device: "cuda": torch .* finds 0 CUDA devices here; check the driver'
        ):
            check_device("cuda", "own.toml")
    with pytest.raises(SettingsError, match='device: "cuda:999"'):
        check_device("cuda:999", "own.toml")
    if not torch.backends.mps.is_available():
        with pytest.raises(SettingsError, match=r'device: "mps": torch .* finds no Apple GPU here'):
            check_device("mps", "own.toml")
