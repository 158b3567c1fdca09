"""A site's commands on a finished study: `client run`, `client evaluate` and `predict client.toml`.

The fixture `trained` (see conftest.py) returns the folder of a finished run.
"""

import json
import re
import shutil
from unittest.mock import Mock

import pytest

from fedbucket.protocol.errors import NotFound
from fedbucket.protocol.records import Best
from fedbucket.protocol.settings import read_federation
from tests.support.deployment.finished_client import deploy, hold_out_as_the_run, without_torch
from tests.support.learners.table_studies import cli, run_predict

pytestmark = pytest.mark.lengthy


@pytest.mark.slow
def test_client_run_saves_and_evaluates_without_torch(trained, tmp_path):
    done = without_torch("client", "run", deploy(trained(), tmp_path))
    saved = tmp_path / "models/study/model.safetensors"
    assert done.returncode == 0, done.stderr
    assert saved.read_bytes() == (trained() / "model.safetensors").read_bytes()
    assert all(fact in done.stderr for fact in (str(saved), "an AUC of 0.", "Majority class"))


def test_a_saved_model_does_not_replace_another_one(trained, tmp_path):
    earlier = tmp_path / "kept/study/model.safetensors"
    earlier.parent.mkdir(parents=True)
    earlier.write_bytes(b"earlier")
    client = deploy(trained(), tmp_path)
    for _ in range(2):
        cli("client", "run", client, "--once", "--out", tmp_path / "kept")
    assert earlier.read_bytes() == b"earlier"
    # The new model goes into a subfolder, which the second run reuses.
    (saved,) = earlier.parent.glob("*/model.safetensors")
    assert saved.read_bytes() == (trained() / "model.safetensors").read_bytes()


def deploy_with_best_model(run, folder, best_round):
    """Deploy a client of a copy of the run in which early stopping has named a best model."""
    client = deploy(run, folder)
    best = Best(federation="study", round=best_round, model="model", metric="auc", value=0.9)
    (folder / "parent/study/public/best.json").write_bytes(best.to_bytes())
    return client


def test_the_best_model_is_saved_beside_its_final_model(trained, tmp_path):
    earlier = tmp_path / "models/study/model.safetensors"
    earlier.parent.mkdir(parents=True)
    earlier.write_bytes(b"earlier")
    cli("client", "run", deploy_with_best_model(trained(), tmp_path, best_round=1), "--once")
    (saved,) = earlier.parent.glob("*/model.safetensors")
    assert list(earlier.parent.rglob("best.safetensors")) == [saved.with_name("best.safetensors")]


def test_a_missing_best_model_is_not_reported_as_the_final_one(trained, tmp_path, caplog):
    cli("client", "run", deploy_with_best_model(trained(), tmp_path, best_round=999), "--once")
    assert "the best model was not saved" in caplog.text
    assert "the final model was not saved" not in caplog.text


def test_a_model_that_cannot_be_saved_is_reported(trained, tmp_path, caplog):
    client = deploy(trained(), tmp_path)
    (tmp_path / "models").write_text("a file")
    cli("client", "run", client, "--once")
    assert "was not saved" in caplog.text


def test_client_evaluate_agrees_with_the_local_run(trained, tmp_path, monkeypatch):
    hold_out_as_the_run(monkeypatch)
    evaluation = json.loads(cli("client", "evaluate", deploy(trained(), tmp_path), "--json").stdout)
    expected = json.loads((trained() / "summary.json").read_text())["by_client"]["a"]
    assert evaluation.keys() >= {
        "federation",
        "round",
        "federated",
        "alone",
        "constant",
        "held_out",
        "notices",
        "privacy",
    }
    for model in ("federated", "alone", "alone_boosting", "best_alone", "constant"):
        assert evaluation[model]["metrics"] == pytest.approx(expected["metrics"][model])


def replace_settings_digest(client, digest):
    """Pin another digest in a client.toml."""
    client.write_text(re.sub(r'settings_sha256 = "\w+"', f'settings_sha256 = "{digest}"', client.read_text()))


def test_predict_takes_a_client_file_and_checks_its_pin(trained, tmp_path, awkward):
    """`awkward` is a CSV file with missing, unknown, unreadable and extreme cells."""
    client = deploy(trained(), tmp_path)
    assert run_predict(client, awkward) == run_predict(trained(), awkward)
    replace_settings_digest(client, "0" * 64)
    assert "settings_sha256" in cli("predict", client, awkward, status=1).stderr


def test_client_run_reports_missing_torch(trained, tmp_path):
    client = deploy(trained(), tmp_path)
    # Replace the additive study by a logistic one, which is trained with PyTorch.
    study = trained("logistic").parents[1] / "study/federation.toml"
    shutil.rmtree(tmp_path / "parent")
    cli("start", study, "--parent", (tmp_path / "parent").as_uri(), "--task", "table")
    replace_settings_digest(client, read_federation(study).sha256)
    done = without_torch("client", "run", client)
    assert done.returncode == 1
    assert "fedbucket[client]" in done.stderr


def test_unreadable_results_do_not_prevent_saving(trained, tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(
        "fedbucket.deployment.self_hosted.final_model.read_findings", Mock(side_effect=NotFound("lost"))
    )
    cli("client", "run", deploy_with_best_model(trained(), tmp_path, best_round=1), "--once")
    assert (tmp_path / "models/study/best.safetensors").is_file()
    assert "was not saved" not in caplog.text
    assert "could not be read: lost" in caplog.text
