"""A federation across two emulated clouds and a client's own machine gives the same model as a local run."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from click.testing import CliRunner, Result

from examples.masked import mask
from fedbucket.local.emulators import results
from fedbucket.local.emulators.run import run_emulated
from fedbucket.protocol import keys
from fedbucket.protocol.errors import RunStopped
from fedbucket.reports.runs.folder import RunFolder
from fedbucket.reports.runs.journal import read_rounds
from fedbucket.studies.create.trial import federation_from
from fedbucket.ui.cli import main
from tests.support.data.tables import PATIENTS, patients, table_of, write_csv
from tests.support.deployment.emulated import federation, needs_azurite


def run(*arguments: str) -> Result:
    return CliRunner().invoke(main, list(arguments), catch_exceptions=False)


@pytest.mark.lengthy
@needs_azurite
@pytest.mark.parametrize(
    ("parent", "chaos"),
    [
        ("azure", None),
        pytest.param("gcp", None, marks=pytest.mark.slow),
        pytest.param("azure", 5, marks=pytest.mark.slow),
    ],
    ids=["azure", "gcp", "azure-chaos"],
)
def test_cross_cloud_model_equals_the_local_model(parent: Any, chaos: int | None, tmp_path: Path) -> None:
    """`chaos` is a seed for delaying, repeating and reordering events. With None, each is delivered once."""
    out = tmp_path / "run"
    folder, summary = run_emulated(federation(tmp_path, rounds=2), parent, out, chaos=chaos)
    assert summary["same_model_as_embedded"] is True  # "embedded" is the local run of the same study
    assert summary["emulated"] == {
        "parent": parent,
        "clients": {"hospital-a": "gcp", "hospital-b": "azure", "hospital-c": "own hardware"},
    }
    assert summary["federated_accuracy"] == summary["embedded_accuracy"]
    assert len(summary["last_upload_to_model_seconds"]) == 2
    assert json.loads((out / "summary.json").read_text()) == summary
    assert folder.report.read_text().startswith("<!doctype html>")
    # Every step of the functions is in their logs, and so in rounds.jsonl.
    for line in read_rounds(folder.rounds):
        assert len(line["cohort"]) == 3
        assert {step for step, *_ in line["spans"]} >= {"publish", "train", "record", "aggregate"}
    # The saved buckets form an ordinary run.
    assert "2 rounds, 0 bad" in run("verify", str(out)).output
    assert "finished after 2 rounds" in run("status", str(out)).output
    # Clients with an inbox got tickets. The client without one polled for the model.
    tickets = {client: list(folder.inbox(client).list("")) for client in summary["clients"]}
    assert {client for client, client_tickets in tickets.items() if client_tickets} == {"hospital-a", "hospital-b"}
    assert not [info.key for info in folder.parent.list("") if keys.parse(info.key) is None]


@pytest.mark.slow
@needs_azurite
def test_masked_cross_cloud_model_equals_the_local_model(tmp_path: Path) -> None:
    settings = federation(tmp_path, rounds=2)
    mask(settings, colluding=0)
    folder, summary = run_emulated(settings, "gcp", tmp_path / "run")
    assert summary["same_model_as_embedded"] is True
    assert [len(line["cohort"]) for line in read_rounds(folder.rounds)] == [3, 3]
    unmask_files = [info.key for info in folder.parent.list("trial/updates/") if info.key.endswith(".unmask.json")]
    assert len(unmask_files) >= 4, "each of the two rounds needs two of the three sites to unmask its sum"
    assert "2 rounds, 0 bad" in run("verify", str(folder.path)).output


def test_a_run_of_another_kind_is_not_removed(tmp_path: Path) -> None:
    settings = federation(tmp_path, rounds=1)
    (tmp_path / "run" / "buckets").mkdir(parents=True)  # without the marker file that an emulated run leaves
    with pytest.raises(RunStopped, match="another folder with --out"):
        run_emulated(settings, "gcp", tmp_path / "run")
    assert (tmp_path / "run" / "buckets").exists()


def test_the_wait_for_a_model_begins_with_the_last_upload() -> None:
    created = {
        "trial/public/models/000000.safetensors": 1.0,
        "trial/updates/a/000000.safetensors": 2.0,
        "trial/updates/b/000000.withdrawn.json": 3.0,
        "trial/rounds/000000/receipts/a.json": 3.5,
        "trial/public/models/000001.safetensors": 4.25,
        "trial/updates/a/000001.safetensors": 5.0,
    }
    # Model 1 appears at 4.25 s, and the last answer of round 0 at 3.0 s. Round 1 has no model yet.
    assert results.seconds_to_model(created, "trial") == [1.25]


def test_log_reader_takes_only_complete_json_objects(tmp_path: Path) -> None:
    logs = RunFolder(tmp_path).path / "logs"
    logs.mkdir()
    done = {"step": "record", "outcome": "done", "round": 0}
    other = {**done, "round": 1}
    (logs / "parent.log").write_text(f'[INFO] booting\n{json.dumps(done)}{json.dumps(other)}\n\n{{"step": "rec')
    assert list(results.read_log(logs)) == [done, other]


@needs_azurite
@pytest.mark.slow
def test_private_table_study_runs_across_clouds(tmp_path: Path) -> None:
    table = table_of(PATIENTS)
    generator = np.random.default_rng(0)
    files = [write_csv(tmp_path / f"site-{name}.csv", table, patients(1500, generator)) for name in "abc"]
    federation_from(tmp_path / "study", files)
    settings = tmp_path / "study" / "federation.toml"
    settings.write_text(settings.read_text().replace("rounds = 15", "rounds = 3").replace('pairs = "auto"', ""))
    folder, summary = run_emulated(settings, "gcp", tmp_path / "run")
    assert set(summary["emulated"]["clients"].values()) == {"gcp", "azure", "own hardware"}
    cohort_sizes = [len(line["cohort"]) for line in read_rounds(folder.rounds)]
    assert cohort_sizes == [len(files)] * 11  # 3 fitting rounds, 2 level rounds, and 6 others
    assert summary["evaluation"]["metrics"]["auc"]["value"] > 0.72
