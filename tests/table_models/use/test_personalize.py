"""`fedbucket client personalize`, its file, and personalised models in the results of `run`.

The fixture `trained(model)` returns the folder of a finished run. Only the run of the default model, "additive", has
baselines.
"""

import json
import re
import shutil

import numpy as np
import pandas
import pytest
import torch

import fedbucket
from fedbucket.learners.built_in import BUILT_IN
from fedbucket.local.simulator import Simulator
from fedbucket.networks.tasks.initial_weights import given_weights
from fedbucket.protocol.errors import InvalidTensorFile, TaskError
from fedbucket.protocol.settings import read_federation
from fedbucket.reports.runs.folder import RunFolder
from fedbucket.studies.evaluate.personalization import require_personalizable
from fedbucket.ui.cli.output.results import results_in_words
from tests.support.deployment.finished_client import deploy, hold_out_as_the_run, without_torch
from tests.support.learners.table_studies import cli, outputs, rows, run_predict, write_study, write_table

PRIVACY_NOTICE = "NOT covered by differential privacy"


def contents(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def local_client(run, folder):
    """Copy site a's settings into `folder`, with a table of reversed outcomes, and return the path of the copy."""
    shutil.copy(run.parents[1] / "study/clients/a.toml", folder)
    opposite = {"no": "yes", "yes": "no"}
    write_table(folder / "a.csv", ([*cells, opposite[outcome]] for *cells, outcome in rows(600)))
    return folder / "a.toml"


@pytest.mark.slow
@pytest.mark.lengthy
def test_personalize_writes_one_private_file_without_torch(trained, tmp_path):
    client = deploy(trained(), tmp_path)
    before = contents(tmp_path)
    process = without_torch("client", "personalize", client, "--json")
    assert process.returncode == 0, process.stderr
    saved = tmp_path / "models/study/personalized-a.safetensors"
    result = json.loads(process.stdout)
    assert contents(tmp_path) == before | {saved: saved.read_bytes()}  # neither the bucket nor the ledger has changed
    assert saved.stat().st_mode & 0o777 == 0o600
    assert PRIVACY_NOTICE in result["privacy"]
    assert result["refitted_rows"] == result["training_rows"] + result["held_out_rows"] == 1500
    additive = fedbucket.load(saved).predictor.additive
    # `mass` holds the estimated rows at each knot, so its sum over one input is the number of rows that were fitted.
    assert additive.mass[additive.terms[0].nodes].sum() == pytest.approx(1500, rel=0.05)


@pytest.mark.lengthy
def test_personalize_agrees_with_the_local_run(trained, tmp_path, monkeypatch):
    hold_out_as_the_run(monkeypatch)
    result = json.loads(cli("client", "personalize", deploy(trained(), tmp_path), "--json").stdout)
    in_run = json.loads((trained() / "summary.json").read_text())["by_client"]["a"]["metrics"]
    for model in ("federated", "personalized"):
        assert result["metrics"][model] == pytest.approx(in_run[model])


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.filterwarnings("ignore:.* of 600 values")
@pytest.mark.parametrize("model", ["additive", "logistic"])
def test_predict_load_and_onnx_accept_the_file_and_show_its_privacy_notice(trained, tmp_path, model):
    run = trained(model)
    file = tmp_path / "own.safetensors"
    assert (
        PRIVACY_NOTICE in cli("client", "personalize", local_client(run, tmp_path), "--run", run, "--out", file).stdout
    )
    table = tmp_path / "a.csv"
    frame = pandas.read_csv(table, dtype=str)
    scored = run_predict(file, table)
    loaded = fedbucket.load(file)
    predicted = [row["prediction"] for row in scored]
    accuracy = np.mean(predicted == frame["outcome"])
    assert accuracy > 0.75  # the model has adapted to the reversed outcomes
    np.testing.assert_allclose(loaded.predict_proba(frame), outputs(scored))
    assert loaded.evaluation is None
    assert PRIVACY_NOTICE in loaded.privacy
    assert PRIVACY_NOTICE in cli("predict", file, table).stderr
    assert PRIVACY_NOTICE in cli("export", file, "--to", "onnx", "--out", tmp_path / "own.onnx").stderr
    assert PRIVACY_NOTICE.encode() in (tmp_path / "own.onnx").read_bytes()
    (tmp_path / "risks.csv").touch(0o644)  # an existing, readable file must become private too
    cli("predict", file, table, "--out", tmp_path / "risks.csv")
    for name in ("own.onnx", "risks.csv"):
        permissions = (tmp_path / name).stat().st_mode & 0o777
        assert permissions == 0o600, name
    # A run's summary stands for the built-in task. Of the two models, only "logistic" is trained with PyTorch.
    loaded_with_task = fedbucket.load(file, task=run / "summary.json")
    if model == "logistic":
        assert isinstance(loaded_with_task, torch.nn.Module)
    else:
        assert not isinstance(loaded_with_task, torch.nn.Module)
    # The file must not become a study's initial model, which every party can read.
    with pytest.raises(InvalidTensorFile, match="personalised"):
        given_weights(file)


@pytest.mark.lengthy
def test_model_without_a_schema_keeps_the_privacy_notice(trained, tmp_path):
    run = trained("logistic")
    file = tmp_path / "own.safetensors"
    client = local_client(run, tmp_path)
    # A copy of the built-in task counts as a custom task, whose model file has no table schema.
    client.write_text(client.read_text().replace('"table"', '"task.py"'))
    shutil.copy(BUILT_IN["table"], tmp_path / "task.py")
    cli("client", "personalize", client, "--run", run, "--out", file)
    settings = run / "summary.json"
    assert PRIVACY_NOTICE in cli("predict", file, tmp_path / "a.csv", "--settings", settings).stderr
    summary = json.loads(settings.read_text())
    summary["privacy"]["earlier_training"] = {"caveat": "after another study", "explanation": "It continues one."}
    continued = tmp_path / "continued.json"
    continued.write_text(json.dumps(summary))
    assert PRIVACY_NOTICE in cli("predict", file, tmp_path / "a.csv", "--settings", continued).stderr
    (tmp_path / "task.py").write_text("def initial_weights(): ...")
    assert "NumPy task" in cli("client", "personalize", client, "--run", run, status=1).stderr


@pytest.mark.lengthy
def test_only_a_personalised_model_is_overwritten(trained, tmp_path, monkeypatch):
    monkeypatch.chdir(trained().parents[1])
    client = local_client(trained(), tmp_path)
    other = tmp_path / "model.safetensors"
    for _ in range(2):
        assert "personalized-a.safetensors" in cli("client", "personalize", client).stdout
    shutil.copy(trained() / "model.safetensors", other)
    before = contents(tmp_path)
    for taken in (other, tmp_path / "a.csv"):
        assert "--out" in cli("client", "personalize", client, "--out", taken, status=1).stderr
    assert contents(tmp_path) == before


@pytest.mark.lengthy
def test_settings_that_the_client_has_not_pinned_are_refused(trained, tmp_path):
    client = deploy(trained(), tmp_path)
    wrong_digest = "0" * 64
    client.write_text(re.sub(r'settings_sha256 = "\w+"', f'settings_sha256 = "{wrong_digest}"', client.read_text()))
    assert "settings_sha256" in cli("client", "personalize", client, status=1).stderr


@pytest.mark.lengthy
def test_too_few_rows_and_other_table_models_are_refused(trained, tmp_path):
    client = local_client(trained(), tmp_path)
    write_table(tmp_path / "a.csv", rows(8))
    assert "at least 10" in cli("client", "personalize", client, "--run", trained(), status=1).stderr
    assert not (tmp_path / "models").exists()
    settings = read_federation(trained().parents[1] / "study/federation.toml")
    table = settings.table.model_copy(update={"model": "statistics"})
    with pytest.raises(TaskError, match="cannot be personalised"):
        require_personalizable(settings.model_copy(update={"table": table}))


@pytest.mark.lengthy
@pytest.mark.parametrize(("model", "has_baselines"), [("additive", True), ("logistic", False)])
def test_baselines_include_marked_personalised_models(trained, model, has_baselines):
    run = RunFolder(trained(model))
    summary = json.loads(run.summary.read_text())
    personalized = summary.get("personalized", {})
    records_notice = PRIVACY_NOTICE in personalized.get("privacy", "")
    assert records_notice == has_baselines
    for text in (results_in_words(run, summary, verbose=True), run.report.read_text()):
        shows_model = "Personalised" in text
        shows_notice = "It is not covered by differential privacy" in text
        assert shows_model == has_baselines
        assert shows_notice == has_baselines


@pytest.mark.slow
@pytest.mark.lengthy
def test_run_and_command_personalise_pytorch_models_alike(tmp_path, monkeypatch):
    monkeypatch.setattr("fedbucket.local.run.Pool", Simulator)
    study = write_study(tmp_path / "study", "logistic", "binary", count=200)
    (study / "local.toml").write_text("baseline_train = { learning_rate = 1e-6 }")  # converges at once
    row = fedbucket.run(study, out=tmp_path / "run", simulate=True, quiet=True).summary["by_client"]["a"]
    done = cli("client", "personalize", study / "clients/a.toml", "--run", tmp_path / "run", "--json")
    assert json.loads(done.stdout)["metrics"]["personalized"] == pytest.approx(row["metrics"]["personalized"])
    auc = {model: metrics["auc"] for model, metrics in row["metrics"].items()}
    assert row["personalized_gains"]["auc"]["gain"] == pytest.approx(auc["personalized"] - auc["alone"])
