"""A run on one machine does not wait for the disk: what a loss of power cuts is made again, to the same bytes."""

import os
import time
from collections.abc import Callable
from pathlib import Path

import pytest

import fedbucket
from tests.support.ui.python_api import new_federation

CHANGES = {"rounds": 3, "round.deadline": "90d"}  # by which no round is closed for being old
BUCKET = Path("runs/clinic/buckets/parent/clinic")
CUT: dict[str, Callable[[Path], object]] = {
    "empty": lambda file: os.truncate(file, 0),
    "half": lambda file: os.truncate(file, file.stat().st_size // 2),
}


def loses_power(run: Path, cut: Path, how: str) -> None:
    """Cut a file, and let all files be older than the machine's last start."""
    before = cut.stat()
    CUT[how](cut)
    os.utime(cut, (before.st_atime, before.st_mtime))
    since = time.monotonic() + 3600
    for file in (path for path in run.rglob("*") if path.is_file()):
        status = file.stat()
        os.utime(file, (status.st_atime - since, status.st_mtime - since))


@pytest.mark.lengthy
def test_a_run_goes_on_before_the_first_object_that_a_loss_of_power_has_cut(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    functions = new_federation()

    def model() -> object:
        found = fedbucket.run("clinic", functions, changes=CHANGES, out="runs/clinic", baselines=False, quiet=True)
        return found.summary["model_sha256"]

    sound = model()
    for cut in (
        "public/models/000002.safetensors",
        "rounds/000001/cohort.json",
        "updates/hospital-b/000001.safetensors",
    ):
        for how in CUT:
            loses_power(Path("runs"), BUCKET / cut, how)
            assert model() == sound, (cut, how)
            assert (BUCKET / cut).exists()


def test_nothing_is_removed_that_was_created_since_the_machine_started(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    functions = new_federation()
    fedbucket.run("clinic", functions, changes=CHANGES, out="runs/clinic", baselines=False, quiet=True)
    cut = BUCKET / "public/models/000002.safetensors"
    os.truncate(cut, 0)
    fedbucket.run("clinic", functions, changes=CHANGES, out="runs/clinic", baselines=False, quiet=True)
    assert cut.exists()


def test_a_file_of_somebody_else_in_a_bucket_costs_no_round(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    functions = new_federation()
    fedbucket.run("clinic", functions, changes=CHANGES, out="runs/clinic", baselines=False, quiet=True)
    strange = BUCKET.parent / "notes.json"
    strange.touch()
    os.utime(strange, (0, 0))
    loses_power(Path("runs"), strange, "empty")
    before = {file: file.stat().st_ino for file in BUCKET.rglob("*")}
    fedbucket.run("clinic", functions, changes=CHANGES, out="runs/clinic", baselines=False, quiet=True)
    assert {file: file.stat().st_ino for file in BUCKET.rglob("*")} == before, "nothing was made anew"
