"""Outside a consortium, 0.11.0 and this checkout train one study by FedAvg's version 1, and never mix the versions."""

import subprocess
from pathlib import Path

import numpy as np
import pytest
import safetensors.numpy

import fedbucket
from tests.compatibility import script_studies
from tests.compatibility.make_fixtures import RELEASES, open_fixture
from tests.compatibility.released_code import run_released
from tests.compatibility.script_studies import (
    CLIENT_FILES,
    HERE,
    MOMENT_ROUNDS,
    UNEQUAL_SIZES,
    build_coded,
    relocate_clients,
    run_unequal_rounds,
    start_study,
    train_on_codes,
)

pytestmark = [pytest.mark.lengthy, pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")]

PRELUDE = f"import sys; sys.path.append({str(Path(script_studies.__file__).parent)!r}); from script_studies import *; "
SMALLEST_SITE = "poll_clients(partial(train_on_codes, build=build_coded, site=2), CLIENT_FILES[2:])"
PARENT = "run_command('parent', 'run', parent_url(), '--once')"


@pytest.fixture
def run_release(tmp_path, monkeypatch):
    """Return a function that runs a line of Python with 0.11.0, in the study's folder."""
    monkeypatch.chdir(tmp_path)
    with open_fixture(f"{RELEASES['0.11.0']}/package") as content:
        content.extractall("released")
    return lambda line: run_released(tmp_path / "released", "-c", PRELUDE + line)


def answer(site):
    round_ = next(fedbucket.connect(CLIENT_FILES[site], quiet=True).rounds(timeout=0))
    train_on_codes(round_, build_coded, site)


def test_a_released_site_and_parent_get_the_released_model_beside_current_sites(run_release):
    with open_fixture("331e1eba2/weighted-unfinished") as archive:
        archive.extractall()
    for path in Path("private").rglob("*"):
        path.chmod(0o700 if path.is_dir() else 0o600)
    relocate_clients(HERE, Path.cwd().as_uri())
    run_unequal_rounds(build_coded, MOMENT_ROUNDS - 4)

    answer(0)
    answer(1)
    run_release(SMALLEST_SITE)  # it also closes the last round

    last_model = f"parent/study/public/models/{MOMENT_ROUNDS:06d}.safetensors"
    with open_fixture("331e1eba2/weighted-finished") as archive:
        expected = safetensors.numpy.load(archive.read(last_model))
    for name, weights in safetensors.numpy.load_file(last_model).items():
        np.testing.assert_allclose(weights, expected[name], atol=1e-3)


@pytest.mark.parametrize("party", [SMALLEST_SITE, PARENT], ids=["site", "parent"])
def test_the_release_refuses_a_study_of_version_2(run_release, party):
    sizes = {file.stem: size for file, size in zip(CLIENT_FILES, UNEQUAL_SIZES, strict=True)}
    options = {"epsilon": None, "local_epochs": 1, "secure_aggregation": False}
    start_study(fedbucket.new_from_model("study", build_coded(), sizes, **options))
    answer(0)
    stored = set(Path("parent").rglob("*.safetensors"))

    with pytest.raises(subprocess.CalledProcessError) as refusal:
        run_release(party)

    assert "fedavg_version" in refusal.value.stderr or "0.12.0" in refusal.value.stderr
    assert set(Path("parent").rglob("*.safetensors")) == stored
