"""Privacy noise is reproducible in the test suite, and never outside it."""

import os
import subprocess
import sys

import pytest

import fedbucket
from fedbucket.client.privacy.noise import system_bytes
from tests.support.learners.table_studies import write_study
from tests.support.seeded import seed_noise


def draw_in_child(**environment):
    code = "from fedbucket.client.privacy.noise import system_bytes; print(system_bytes(16).hex())"
    return bytes.fromhex(subprocess.check_output([sys.executable, "-c", code], env=os.environ | environment, text=True))


@pytest.mark.lengthy
def test_a_child_process_continues_the_stream():
    with seed_noise("stream"):
        first = system_bytes(16)
        second = system_bytes(16)
    with seed_noise("stream"):
        assert [system_bytes(16), draw_in_child()] == [first, second]
    assert first != second


@pytest.mark.lengthy
def test_seed_has_no_effect_outside_the_suite():
    """A child process is seeded by a sitecustomize.py on the suite's PYTHONPATH, and never by fedbucket itself."""
    with seed_noise("stream"):
        first = draw_in_child(PYTHONPATH="")
    with seed_noise("stream"):
        assert draw_in_child(PYTHONPATH="") != first


@pytest.mark.lengthy
def test_a_private_run_in_worker_processes_repeats(tmp_path):
    study = write_study(tmp_path / "study", "additive", "binary", 200)
    models = []
    for index, name in enumerate(["one", "one", "other"]):
        with seed_noise(name):
            fedbucket.run(study, out=tmp_path / str(index), baselines=False)
        models.append((tmp_path / str(index) / "model.safetensors").read_bytes())
    assert models[0] == models[1]
    assert models[0] != models[2]


def test_libraries_get_fresh_bytes_after_the_seeding_module_is_imported_twice():
    """The child loads the module as sitecustomize, and again from tests.support. `uuid` must stay unseeded."""
    command = [sys.executable, "-c", "import tests.support.seeded, uuid; print(uuid.uuid4())"]
    with seed_noise("stream"):
        first = subprocess.check_output(command)
    with seed_noise("stream"):
        second = subprocess.check_output(command)
    assert first != second
