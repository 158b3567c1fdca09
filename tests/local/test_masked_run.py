"""A local run with secure aggregation gives the same bytes after kills, and with delayed or repeated events."""

import subprocess
import sys
import time
from pathlib import Path

import pytest

from examples.masked import mask
from fedbucket.studies.create import new_federation
from tests.support.patience import WAIT_TIMEOUT

ROUNDS = 4
pytestmark = pytest.mark.slow


def command(out: str, *options: str) -> list[str]:
    return [sys.executable, "-m", "fedbucket", "run", "clinic/federation.toml", "--out", out, *options]


def run_to_end(folder: Path, out: str, *options: str) -> bytes:
    """Run the federation to its end, and return the final model."""
    subprocess.run(command(out, *options), cwd=folder, check=True, capture_output=True, timeout=WAIT_TIMEOUT)
    return (folder / out / "model.safetensors").read_bytes()


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, bytes]:
    """Return the folder of a study with secure aggregation and no DP, and the final model of an undisturbed run."""
    folder = tmp_path_factory.mktemp("masked")
    new_federation(folder / "clinic", epsilon=None, masked=False)
    settings = folder / "clinic" / "federation.toml"
    settings.write_text(settings.read_text().replace("rounds = 20", f"rounds = {ROUNDS}"))
    (folder / "clinic" / "local.toml").write_text("baselines = false\n")
    mask(settings, colluding=0)  # edits the study's files to turn on secure aggregation
    return folder, run_to_end(folder, "undisturbed")


@pytest.mark.parametrize("seed", [3, 7])
def test_chaos_does_not_change_the_model(undisturbed: tuple[Path, bytes], seed: int) -> None:
    folder, expected = undisturbed
    assert run_to_end(folder, f"chaos-{seed}", "--chaos", str(seed)) == expected


def test_kills_at_every_step_do_not_change_the_model(
    undisturbed: tuple[Path, bytes],
) -> None:
    folder, expected = undisturbed
    parent = folder / "killed" / "buckets" / "parent" / "clinic"
    # Kill the run as soon as a file that matches the next pattern appears. Each new process resumes the run.
    patterns = (
        "updates/*/000000.safetensors",
        "rounds/000001/cohort.json",
        "public/requests/*/000001.json",
        "updates/*/000002.unmask.json",
        "rounds/000003/outcome.json",
    )
    for pattern in patterns:
        with subprocess.Popen(command("killed"), cwd=folder, stderr=subprocess.DEVNULL) as process:
            deadline = time.monotonic() + WAIT_TIMEOUT
            while not any(parent.glob(pattern)):
                has_exited = process.poll() is not None
                if has_exited or time.monotonic() >= deadline:
                    break
                time.sleep(0.002)
            process.kill()
    assert run_to_end(folder, "killed") == expected
