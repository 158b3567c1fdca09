"""The example scripts for JAX, Keras and LoRA learn. One site and fewer rounds keep the tests short."""

import subprocess
import sys
import time
import tomllib
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from importlib.util import find_spec

import pytest
import tomlkit

from tests.support.checkout import ROOT
from tests.support.federations.connected import Federation
from tests.support.patience import WAIT_TIMEOUT


def keep_one_site(text, rounds):
    """Rewrite a settings file for a short study with one site and no secure aggregation."""
    settings = tomllib.loads(text)
    if "rounds" not in settings:  # a site's file, not federation.toml
        return text.replace("\nkey =", "\n# key =")  # comments out the key for secure aggregation
    del settings["secure_aggregation"]
    north = {"id": "north", "examples": settings["client"][0]["examples"]}
    settings["round"]["quorum"] = 1
    return tomlkit.dumps(settings | {"rounds": rounds, "client": [north]})


@pytest.mark.slow
@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("script", "library", "rounds", "least_accuracy"),
    [
        ("jax_digits", "jax", 12, 0.5),
        pytest.param("keras_digits", "keras", 12, 0.5, marks=pytest.mark.slow),
        pytest.param("lora_messages", "peft", 30, 0.75, marks=pytest.mark.slow),
    ],
)
def test_example_learns(tmp_path, monkeypatch, script, library, rounds, least_accuracy):
    if find_spec(library) is None:
        pytest.skip(f"{library} is not installed")
    monkeypatch.setenv("KERAS_BACKEND", "jax")
    monkeypatch.setenv("JAX_PLATFORMS", "cpu")
    command = [sys.executable, ROOT / "examples/own_loop" / f"{script}.py"]
    subprocess.run([*command, "new"], cwd=tmp_path, check=True)
    study_folder = next(tmp_path.glob("*/federation.toml")).parent
    study_folder.rename(tmp_path / "loop")  # where `Federation` expects it
    # The file is small even for LoRA, because it leaves out the frozen encoder.
    assert (tmp_path / "loop/initial.safetensors").stat().st_size < 20_000
    federation = Federation(tmp_path, edit=partial(keep_one_site, rounds=rounds))
    with ThreadPoolExecutor() as pool:
        site = pool.submit(
            subprocess.run, [*command, federation.file()], capture_output=True, text=True, timeout=WAIT_TIMEOUT
        )
        while not site.done():
            federation.sweep()
            time.sleep(0.2)
    assert site.result().returncode == 0, site.result().stderr
    accuracy = float(site.result().stdout.split()[-1])  # the output ends with, for example, "test accuracy: 0.80"
    assert accuracy > least_accuracy
