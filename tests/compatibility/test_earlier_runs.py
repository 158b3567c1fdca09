"""Every command reads a run of version 0.1.0, from before the packages were renamed, and the run can be resumed.

run_of_0.1.0.zip holds a federation's folder (`old`) and its run (`run`). The run has three clients, four rounds and
example-level differential privacy, and its updates are weighted by their precision.
"""

import json
import shutil
import subprocess
import sys
from pathlib import Path
from zipfile import ZipFile

import pytest

from fedbucket.client.ledger.ledger import Ledger
from fedbucket.protocol.stores.file import FileStore

EARLIER = Path(__file__).with_name("run_of_0.1.0.zip")
PARENT = "run/buckets/parent/old"


@pytest.fixture
def earlier(tmp_path: Path) -> Path:
    with ZipFile(EARLIER) as content:
        content.extractall(tmp_path)
    return tmp_path


def fedbucket(folder: Path, *arguments: str) -> str:
    command = [sys.executable, "-m", "fedbucket", *arguments]
    process = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stderr
    return process.stdout


@pytest.mark.parametrize("where", ["run", "file://{}/run/buckets/parent"])
@pytest.mark.lengthy
def test_every_command_reads_an_earlier_run(earlier: Path, where: str) -> None:
    run = where.format(earlier)
    assert json.loads(fedbucket(earlier, "status", run, "--json"))["finished"] == "rounds"  # the reason why it ended
    assert fedbucket(earlier, "verify", run).splitlines()[-1] == "4 rounds, 0 bad"
    page = json.loads(fedbucket(earlier, "report", run, "--json"))
    assert page["summary"]["privacy"]["epsilon"] == 8.0
    assert [line["round"] for line in page["rounds"]] == [0, 1, 2, 3]


@pytest.mark.lengthy
def test_unfinished_run_resumes(earlier: Path) -> None:
    """Rewind the private state and the parent's bucket to before round 2. The ledger must continue its chain."""
    (earlier / PARENT / "public/finished.json").unlink()
    for round_ in (2, 3):
        resulting_model = round_ + 1
        ledger_entry = round_ + 1  # entry 0 opens the ledger, and each round adds one charge
        (earlier / PARENT / f"public/models/{resulting_model:06}.safetensors").unlink()
        shutil.rmtree(earlier / PARENT / f"rounds/{round_:06}")
        for file in [
            *earlier.glob(f"{PARENT}/updates/*/{round_:06}.*"),
            *earlier.glob(f"run/private/*/old/*/{round_:06}*"),
            *earlier.glob(f"run/private/*/ledger/data/{ledger_entry:06}.json"),
        ]:
            if file.is_dir():
                shutil.rmtree(file)
            else:
                file.unlink()
    for name in ("summary.json", "baselines.json", "model.safetensors"):
        (earlier / "run" / name).unlink()
    lines = (earlier / "run/rounds.jsonl").read_text().splitlines(keepends=True)
    (earlier / "run/rounds.jsonl").write_text("".join(lines[:2]))

    fedbucket(earlier, "run", "old/federation.toml", "--out", "run")

    assert fedbucket(earlier, "verify", "run").splitlines()[-1] == "4 rounds, 0 bad"
    for client in ("hospital-a", "hospital-b", "hospital-c"):
        chain = Ledger(FileStore(earlier / "run/private" / client), "data").chain()
        assert [charge.round for charge in chain.charges.values()] == [0, 1, 2, 3]
        # Version 0.1.0 did not record releases in the ledger, so only the two resumed rounds have such an entry.
        assert list(chain.released) == list(chain.charges)[2:]
