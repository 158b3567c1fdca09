"""Runs that earlier versions wrote (see `make_fixtures`) open, verify and resume, and keep their objects."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

import fedbucket
from fedbucket.ui.cli import main
from tests.compatibility.json_fields import field_names
from tests.compatibility.make_fixtures import CLIENTS, EPSILON, READERS, ROUNDS, TASK_COMMITS, open_fixture
from tests.support.patience import WAIT_TIMEOUT

FINISHED = [f"{commit}/finished" for commit in TASK_COMMITS]
INTERRUPTED_UNMASKED = [f"{commit}/{name}" for commit in TASK_COMMITS for name in ("interrupted", "interrupted-dp-sgd")]
INTERRUPTED = [*INTERRUPTED_UNMASKED, "a625a72c/masked-dp-sgd"]
BUCKET = Path("run/buckets/parent/study")


@pytest.fixture
def stored(request, tmp_path, monkeypatch):
    """Unpack a fixture into the working directory."""
    with open_fixture(request.param) as content:
        content.extractall(tmp_path)
    for key in tmp_path.glob("study/clients/*.key"):
        key.chmod(0o600)
    monkeypatch.chdir(tmp_path)


def json_output(*words):
    """Run a command and return its parsed JSON output."""
    result = CliRunner().invoke(main, words, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


def run_study():
    command = [sys.executable, "-m", "fedbucket", "run", "study/federation.toml", "--out", "run", "--json"]
    process = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_TIMEOUT)
    assert process.returncode == 0, process.stderr
    return json.loads(process.stdout)


def read_objects():
    """Return the content of the run's records and weight files, in its buckets and its private state, by path."""
    files = [*Path("run/buckets").rglob("*"), *Path("run/private").rglob("*")]
    return {path: path.read_bytes() for path in files if path.suffix in (".json", ".safetensors")}


def assert_finished_with_one_charge_per_round():
    assert json_output(*READERS["status"])["finished"] == "rounds"
    json_output(*READERS["verify"])  # asserts that the command succeeds
    summaries = [json.loads(path.read_text()) for path in BUCKET.glob("rounds/*/summary.json")]
    assert len(summaries) == ROUNDS
    for summary in summaries:
        assert len(summary["averaged"]) == len(CLIENTS)
    for client in CLIENTS:
        ledger = json_output("privacy", "ledger", f"study/clients/{client}.toml", "--run", "run", "--json")
        charged_rounds = [charge["round"] for charge in ledger["charges"]]
        assert charged_rounds == list(range(ROUNDS))
        assert 0.9 * EPSILON < ledger["epsilon_spent"] <= EPSILON


@pytest.mark.lengthy
@pytest.mark.parametrize("stored", FINISHED + INTERRUPTED, indirect=True)
def test_json_outputs_match_the_earlier_version(stored):
    """READERS holds the commands that read a run. printed.json holds their outputs under the earlier version."""
    earlier = json.loads(Path("printed.json").read_text())
    current = {name: json_output(*words) for name, words in READERS.items()}
    assert field_names(earlier) - field_names(current) == set()
    assert current["status"]["finished"] == earlier["status"]["finished"]
    assert current["ledger"]["epsilon_spent"] == pytest.approx(earlier["ledger"]["epsilon_spent"], rel=1e-3)


@pytest.mark.parametrize("stored", [*FINISHED, "a625a72c/masked-dp-sgd"], indirect=True)
def test_verify_finds_a_changed_update_in_a_stored_run(stored):
    update = BUCKET / "updates/hospital-a/000000.safetensors"
    content = bytearray(update.read_bytes())
    content[-1] ^= 1  # flip one bit
    update.write_bytes(content)
    assert CliRunner().invoke(main, READERS["verify"], catch_exceptions=False).exit_code == 1


@pytest.mark.parametrize("stored", ["857a6ba/masked"], indirect=True)
def test_a_run_with_a_retired_table_opens_but_does_not_resume(stored):
    earlier = json.loads(Path("printed.json").read_text())
    before = read_objects()
    assert "table.version = 1" in json_output(*READERS["status"])["retired"]
    spent = json_output(*READERS["ledger"])["epsilon_spent"]
    assert spent == pytest.approx(earlier["ledger"]["epsilon_spent"], rel=1e-3)
    for words in (READERS["verify"], ("run", "study/federation.toml", "--out", "run")):
        refused = CliRunner().invoke(main, words, catch_exceptions=False)
        assert refused.exit_code == 1
        assert "fedbucket 0.12.0" in refused.output
    assert read_objects() == before


@pytest.mark.parametrize("stored", FINISHED, indirect=True)
def test_a_finished_run_gives_its_report_and_its_model(stored):
    report = json_output("report", "run", "--json")
    reported_rounds = [line["round"] for line in report["rounds"]]
    assert reported_rounds == list(range(ROUNDS))
    assert report["summary"]["privacy"]["epsilon"] == EPSILON
    model = fedbucket.load("run/model.safetensors", task="study/task.py")
    for weights in model.parameters():
        assert weights.isfinite().all()
        assert weights.any()


@pytest.mark.lengthy
@pytest.mark.parametrize("stored", FINISHED, indirect=True)
def test_rerun_keeps_objects_and_summary_fields(stored):
    before = read_objects()
    summary = json.loads(Path("run/summary.json").read_text())
    lost_fields = field_names(summary) - field_names(run_study())
    assert lost_fields == set()
    assert before.items() <= read_objects().items()
    assert_finished_with_one_charge_per_round()


@pytest.mark.lengthy
@pytest.mark.parametrize("stored", INTERRUPTED, indirect=True)
def test_an_interrupted_run_resumes(stored):
    assert json_output(*READERS["status"])["finished"] is None
    before = read_objects()
    run_study()
    assert before.items() <= read_objects().items()
    assert_finished_with_one_charge_per_round()


@pytest.mark.lengthy
@pytest.mark.parametrize("stored", [INTERRUPTED_UNMASKED[0], INTERRUPTED_UNMASKED[-1]], indirect=True)
def test_lost_upload_is_resent_without_new_noise(stored):
    update = BUCKET / "updates/hospital-a/000001.safetensors"
    content = update.read_bytes()
    update.unlink()
    (BUCKET / "rounds/000001/receipts/hospital-a.json").unlink()
    for attempt in Path("run/private").glob("*/study/attempts/*/*"):
        os.utime(attempt, (0, 0))  # the attempt's time limit has long passed
    run_study()
    assert update.read_bytes() == content
    assert_finished_with_one_charge_per_round()
