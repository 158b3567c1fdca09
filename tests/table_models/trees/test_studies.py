"""Boosted trees through the protocol and the commands: secure aggregation, warnings, results and a consortium."""

import json

import numpy as np
import pytest

import fedbucket
from fedbucket.aggregator.diagnostics.inspection import verify
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.settings import read_federation
from tests.support.data.tables import PATIENTS, TableFederation, schema, table_settings
from tests.support.learners.forests import generate
from tests.support.studies.member_folders import TABLE, MemberFolders, read_json, run, text

NO_PRIVACY = {"mechanism": "none"}
WARNING = "reconstruct single rows"


def test_differential_privacy_is_refused():
    with pytest.raises(SettingsError, match="no differential privacy"):
        table_settings(table=schema(PATIENTS, model="trees"))


@pytest.mark.lengthy
def test_secure_aggregation_gives_identical_verified_trees(tmp_path):
    states = []
    for masked in (False, True):
        table = schema(PATIENTS, model="trees", method=2)
        settings = table_settings(rounds=3, quorum=3, masked=masked, table=table, privacy=NO_PRIVACY)
        federation = TableFederation(tmp_path, settings, rows=300).run()
        # Two binning rounds, three fitting rounds and two evaluation rounds.
        assert [check.verdict for check in verify(federation.parent_bucket, "study")] == ["good"] * 7
        model_tensors = {name: tensor for name, tensor in federation.state().items() if name.startswith("model.")}
        states.append({name: tensor.tobytes() for name, tensor in model_tensors.items()})
    assert np.frombuffer(states[0]["model.gains"]).any()
    assert states[0] == states[1]


def write_sites(folder, count):
    for site in range(count):
        rows = generate(400, seed=site).values
        lines = ["a,b,ward,outcome"]
        for a, b, ward, is_ill in zip(rows["a"].round(3), rows["b"], rows["ward"], rows["y"], strict=True):
            b_cell = "" if np.isnan(b) else b
            outcome = "ill" if is_ill else "well"
            lines.append(f"{a},{b_cell},w{ward},{outcome}")
        (folder / f"site-{site}.csv").write_text("\n".join(lines))
    return sorted(folder.glob("site-*.csv"))


def test_new_requires_no_privacy_and_masks_from_three_sites(tmp_path):
    files = write_sites(tmp_path, 3)
    refused = run("new", tmp_path / "private", "--model", "trees", "--from", *files)
    assert refused.exit_code != 0
    assert "--no-privacy" in text(refused)
    assert not (tmp_path / "private").exists()
    for count, is_masked in ((2, False), (3, True)):
        folder = tmp_path / f"of-{count}"
        assert WARNING in text(run("new", folder, "--model", "trees", "--no-privacy", "--from", *files[:count]))
        settings = read_federation(folder / "federation.toml")
        assert settings.total_rounds == 30  # 26 fitting rounds by default, two for binning and two for evaluation
        has_secure_aggregation = settings.secure_aggregation is not None
        assert has_secure_aggregation == is_masked
    key_permissions = {key.stat().st_mode & 0o777 for key in tmp_path.glob("of-3/clients/*.key")}
    assert key_permissions == {0o600}


@pytest.mark.lengthy
def test_a_local_run_gives_baselines_a_report_and_exports(tmp_path):
    files = write_sites(tmp_path, 3)
    out = tmp_path / "run"
    run("new", tmp_path / "study", "--model", "trees", "--no-privacy", "--include", "a >= -2", "--from", *files)
    printed = text(run("run", tmp_path / "study/federation.toml", "--rounds", 4, "--simulate", "--out", out))
    summary = json.loads((out / "summary.json").read_text())
    page = (out / "report.html").read_text()
    assert summary["evaluation"]["metrics"]["auc"]["value"] > 0.9
    site_metrics = summary["by_client"]["site-0"]["metrics"]
    assert site_metrics["alone"]["auc"] > 0.85
    assert site_metrics["pooled"]["auc"] > 0.85
    assert WARNING in printed
    assert all(part in page for part in (WARNING, "Importance of each column", "Log loss by round", "Calibration"))
    for form, name in (("xgboost", "model.json"), ("onnx", "model.onnx"), ("csv", "importance.csv")):
        assert run("export", out, "--to", form).exit_code == 0
        assert (out / form / name).stat().st_size
    # In the generated rows, a large b means that the outcome follows the sign of a.
    rows = {"a": [1.0, -1.0], "b": [1e5, 1e5], "ward": ["w0", "w0"]}
    with pytest.warns(UserWarning, match="too flat"):  # four trees are too few
        assert fedbucket.load(out / "model.safetensors").predict(rows).tolist() == ["ill", "well"]


@pytest.mark.lengthy
def test_member_is_warned_and_can_evaluate_the_trees(tmp_path):
    consortium = MemberFolders(tmp_path)
    consortium.start(table=TABLE | {"model": "trees", "method": 2}, rounds=2, privacy=NO_PRIVACY)
    assert WARNING in text(consortium.approve("alder"))
    consortium.approve("birch")
    consortium.step(times=9)  # enough polls to finish the study
    assert run("verify", "--parent", consortium.bucket.url).exit_code == 0
    scores = read_json("client", "evaluate", consortium.file("alder"))
    assert min(scores[model]["metrics"]["auc"] for model in ("federated", "alone")) > 0.7
