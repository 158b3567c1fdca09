"""The general commands also work on a study whose sites run their own training loops."""

import numpy as np
import pytest

import fedbucket
from fedbucket.protocol.errors import SettingsError
from tests.support.federations.connected import Federation, create, run_successfully, shift_weights
from tests.support.studies.member_folders import read_json, run


@pytest.mark.lengthy
def test_audit_runs_whatever_tensors_the_study_names(tmp_path):
    initial = dict.fromkeys(["first", "second", "fixed"], np.zeros(3, np.float32))
    create(tmp_path, "--epsilon", 4, "--no-secure-aggregation", "--untrained", "fixed", initial=initial)
    file = tmp_path / "loop/federation.toml"
    file.write_text(file.read_text().replace("\nuntrained =", '\ntied = [["first", "second"]]\nuntrained ='))
    audit = read_json("privacy", "audit", file, "--trials", 100)
    assert audit["epsilon_audited"] <= audit["epsilon_claimed"]


@pytest.mark.slow
@pytest.mark.lengthy
def test_audit_of_sampled_rounds_says_what_it_did_not_test(tmp_path, monkeypatch):
    # Shorten the audit, because only its wording matters here.
    monkeypatch.setattr("fedbucket.studies.audit.one_round._PROBES", 1)
    monkeypatch.setattr("fedbucket.studies.audit.one_round._MIN_TRAININGS", 10)
    create(tmp_path, "--epsilon", 4, "--protect", "example", "--sampling-probability", 0.25)
    output = run_successfully("privacy", "audit", tmp_path / "loop/federation.toml", "--trials", 100)
    assert "sharing it among the sites was not tested" in output


def test_invitation_without_a_schema_asks_for_the_examples(tmp_path):
    create(tmp_path)
    options = ("--parent", (tmp_path / "bucket").as_uri(), "--name", "wages", "--out", tmp_path / "invitation.json")
    assert "--examples N" in run_successfully("invite", tmp_path / "loop/federation.toml", *options)


def test_check_refuses_once_and_blames_no_site(tmp_path):
    """`check` cannot try a site's own loop, and recommends `fedbucket emulate` instead. North is one of the sites."""
    create(tmp_path)
    result = run("check", tmp_path / "loop/federation.toml")
    assert result.exit_code != 0
    assert result.output.count("emulate") == 1
    assert "north" not in result.output


def test_connect_recognises_the_file_of_the_study(tmp_path):
    create(tmp_path)
    with pytest.raises(SettingsError, match="one site's settings"):
        fedbucket.connect(tmp_path / "loop/federation.toml")


@pytest.mark.lengthy
@pytest.mark.parametrize("options", [[], ["--share-metrics"]])
def test_methods_name_the_open_metrics(tmp_path, options):
    federation = Federation(tmp_path, "--epsilon", 4, "--rounds", 1, *options)
    federation.answer_round(
        lambda client, round_: round_.submit(shift_weights(round_.weights, 1), metrics={"accuracy": 1})
    )
    run_successfully("report", federation.bucket.url, "--out", tmp_path / "report.html")
    report = (tmp_path / "report.html").read_text()
    if "--share-metrics" in options:
        assert "metrics of each round without noise, outside" in report
        assert "only model updates" not in report
    else:
        assert "metrics of each round without noise, outside" not in report
        assert "only model updates" in report
