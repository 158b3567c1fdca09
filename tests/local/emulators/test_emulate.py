"""`fedbucket emulate`: the cases that its tutorial does not cover. tests/installation runs the tutorial."""

import json
import os
import re
import signal
import sys

import numpy as np
import pytest
from safetensors.numpy import load_file

import fedbucket
from fedbucket.comparisons.evaluators.choice import evaluator_of
from fedbucket.learners.kinds import kind_of
from fedbucket.learners.site import SiteAccess
from fedbucket.local.emulators import azure_tools
from fedbucket.local.emulators.hosts.ports import free_port
from fedbucket.local.emulators.local_cloud import LocalCloud
from fedbucket.local.emulators.run_folder import EmulatedRun, claim_folder
from fedbucket.protocol.errors import RunStopped, StoreError
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings import read_client
from fedbucket.protocol.stores import open_store
from fedbucket.reports.runs.folder import read_folder
from fedbucket.reports.runs.journal import read_rounds
from tests.support.checkout import ROOT
from tests.support.data.tables import PATIENTS, patients, table_of, write_csv
from tests.support.federations.connected import create, run_successfully, shift_weights
from tests.support.patience import WAIT_TIMEOUT
from tests.support.servers.emulating import EmulateProcess
from tests.support.studies.member_folders import read_json, run

EMULATE = [sys.executable, "-m", "fedbucket", "emulate"]


def read_storage_address(emulator):
    """Return the value of STORAGE_EMULATOR_HOST that the emulator has printed."""
    assignment = re.search(r"_HOST=(?P<address>\S+)", emulator.output)
    return assignment["address"]


def score_as_deployed(folder, emulated):
    """Return the AUC on site a's held-out rows, which are chosen with the secret key in its ledger."""
    access = SiteAccess(folder.clients["a"], folder.client_folder, state=emulated.state("a"))
    kind = kind_of(read_settings(emulated.parent, "study"))
    evaluator = evaluator_of(kind, kind.open_site(access))
    return evaluator.score(evaluator.open_model(emulated.model.read_bytes())).metrics["auc"]


@pytest.mark.lengthy
def test_rejection_is_printed_and_a_stop_keeps_the_uploads(tmp_path, monkeypatch):
    create(tmp_path)
    # Nothing listens at this proxy's port, so the emulator must bypass the proxy.
    behind_proxy = os.environ | {"http_proxy": f"http://127.0.0.1:{free_port()}", "no_proxy": ""}
    with EmulateProcess([*EMULATE, "loop/federation.toml"], tmp_path, behind_proxy) as emulator:
        emulator.wait_for("model 0 written")
        monkeypatch.setenv("STORAGE_EMULATOR_HOST", read_storage_address(emulator))
        open_store("gs://fedbucket-emulator").create("loop/updates/north/000000.safetensors", b"no weights")
        emulator.wait_for("round 1/2: upload of north rejected, not-safetensors")
        second = run("emulate", tmp_path / "loop/federation.toml", "--out", tmp_path / "runs/loop")
        assert "another process" in second.stderr
        assert "only when it ends" in " ".join(run("status", tmp_path / "runs/loop").stderr.split())
        assert emulator.stop(signal.SIGTERM) == 130  # the exit status of an interrupted command
    assert "north rejected" in run_successfully("status", tmp_path / "runs/loop")


@pytest.mark.slow
@pytest.mark.lengthy
def test_early_stopping_of_scripts_saves_the_best_model(tmp_path, monkeypatch):
    create(tmp_path, "--share-metrics", "--rounds", 5)
    settings = tmp_path / "loop/federation.toml"
    settings.write_text(settings.read_text() + "\n[stop]\npatience = 1\n")
    with EmulateProcess([*EMULATE, settings], tmp_path, os.environ) as emulator:
        emulator.wait_for("model 0 written")
        monkeypatch.setenv("STORAGE_EMULATOR_HOST", read_storage_address(emulator))
        sites = [fedbucket.connect(file, quiet=True) for file in tmp_path.glob("runs/loop/clients/*.toml")]
        assert read_client(tmp_path / "runs/loop/clients/north.toml").max_script_pause == 1
        # A site reports the accuracy of the model that it received, so 0.9 belongs to the model after round 1.
        for accuracy in (0.5, 0.9, 0.6):
            for site in sites:
                round_ = next(site.rounds(WAIT_TIMEOUT))
                round_.submit(shift_weights(round_.weights, 1), metrics={"accuracy": accuracy})
        emulator.wait_for("The run is saved")
        assert emulator.stop(signal.SIGTERM) == 0
    assert "best.safetensors, after round 1" in emulator.output
    assert load_file(tmp_path / "runs/loop/best.safetensors")["scale"] == 2  # it starts at 1, and each round adds 1


@pytest.mark.slow
def test_a_long_study_is_quiet_and_an_early_ctrl_c_still_saves_it(tmp_path, monkeypatch, capsys):
    create(tmp_path, "--rounds", 21)
    with EmulateProcess([*EMULATE, "loop/federation.toml"], tmp_path, os.environ) as emulator:
        emulator.wait_for("model 0 written")
        monkeypatch.setenv("STORAGE_EMULATOR_HOST", read_storage_address(emulator))
        sites = [fedbucket.connect(file) for file in tmp_path.glob("runs/loop/clients/*.toml")]
        for _ in range(21):
            for site in sites:
                round_ = next(site.rounds(WAIT_TIMEOUT))
                round_.submit(shift_weights(round_.weights, 1))
        emulator.wait_for("Saving the model")
        assert emulator.stop() == 0
    assert load_file(tmp_path / "runs/loop/model.safetensors")["scale"] == 22
    assert (tmp_path / "runs/loop/report.html").exists()
    assert re.findall(r"round (\d+)/21: upload of north", emulator.output) == ["1"]
    assert "round 13/21" in emulator.output
    reported = re.findall(r"round (\d+)/21: uploaded by north", capsys.readouterr().err)
    assert reported == ["1", "5", "10", "15", "20"]


@pytest.mark.slow
@pytest.mark.lengthy
def test_later_rounds_get_one_line_unless_something_goes_wrong(tmp_path, monkeypatch):
    create(tmp_path, "--rounds", 6)
    with EmulateProcess([*EMULATE, "loop/federation.toml"], tmp_path, os.environ) as emulator:
        emulator.wait_for("model 0 written")
        monkeypatch.setenv("STORAGE_EMULATOR_HOST", read_storage_address(emulator))
        sites = [fedbucket.connect(file, quiet=True) for file in tmp_path.glob("runs/loop/clients/*.toml")]
        for site in sites * 2:
            round_ = next(site.rounds(WAIT_TIMEOUT))
            round_.submit(shift_weights(round_.weights, 1))
        emulator.wait_for("model 2 written")
        open_store("gs://fedbucket-emulator").create("loop/updates/north/000002.safetensors", b"no weights")
        emulator.wait_for("round 3/6: upload of north rejected")
        emulator.stop(signal.SIGTERM)
    assert "round 1/6: upload of north recorded" in emulator.output
    assert "round 2/6: " not in emulator.output


@pytest.mark.slow
@pytest.mark.lengthy
def test_updates_and_releases_beyond_keep_bytes_are_pruned(tmp_path, monkeypatch):
    create(tmp_path, "--epsilon", 4, "--no-secure-aggregation", "--rounds", 4)
    (tmp_path / "loop/local.toml").write_text("keep_bytes = 1\n")
    with EmulateProcess([*EMULATE, "loop/federation.toml"], tmp_path, os.environ) as emulator:
        emulator.wait_for("model 0 written")
        monkeypatch.setenv("STORAGE_EMULATOR_HOST", read_storage_address(emulator))
        sites = [fedbucket.connect(file, quiet=True) for file in tmp_path.glob("runs/loop/clients/*.toml")]
        for site in sites * 4:
            round_ = next(site.rounds(WAIT_TIMEOUT))
            round_.submit(shift_weights(round_.weights, 1))
        emulator.wait_for("The run is saved")
        assert emulator.stop(signal.SIGTERM) == 0
    emulated = EmulatedRun(tmp_path / "runs/loop")
    assert emulator.output.count("keep_bytes") == 1
    assert len(list(emulated.parent.list("loop/updates/north/"))) == 1
    assert len(list(emulated.state("north").list("loop/releases/"))) == 1
    assert " 0 bad" in run_successfully("verify", emulated.path)


@pytest.mark.lengthy
def test_a_killed_emulator_leaves_no_process(tmp_path):
    create(tmp_path)
    with EmulateProcess(
        [*EMULATE, "loop/federation.toml"], tmp_path, os.environ | {"TMPDIR": str(tmp_path)}
    ) as emulator:
        emulator.wait_for("model 0 written")
        assert len(emulator.list_processes()) > 3
        # stop() also checks that no child process is left.
        assert emulator.stop(signal.SIGKILL) == -signal.SIGKILL


@pytest.mark.slow
@pytest.mark.lengthy
def test_functions_fit_a_table_and_leave_no_copy_of_its_rows(tmp_path):
    generator = np.random.default_rng(0)
    scratch = tmp_path / "scratch"
    table = table_of(PATIENTS)
    files = [write_csv(tmp_path / name, table, patients(1500, generator)) for name in ("a.csv", "b é.csv")]
    run_successfully("new", tmp_path / "study", "--from", *files)
    settings = tmp_path / "study/federation.toml"
    settings.write_text(settings.read_text().replace("rounds = 15", "rounds = 3"))
    local = tmp_path / "study/local.toml"
    local.write_text("keep_bytes = 1\n" + local.read_text())
    scratch.mkdir()
    with EmulateProcess(
        [*EMULATE, settings, "--until-finished"], tmp_path, os.environ | {"TMPDIR": str(scratch)}
    ) as emulator:
        emulator.process.wait(WAIT_TIMEOUT)
        assert emulator.stop() == 0, emulator.output
    scored = json.loads((tmp_path / "runs/study/comparison.json").read_text())["federated"]["a"]["metrics"]["auc"]
    assert scored > 0.6
    emulated = EmulatedRun(tmp_path / "runs/study")
    assert len(list(emulated.state("a").list("study/releases/"))) == 1
    assert read_rounds(emulated.rounds)[0]["bytes"]["updates_up"] > 0  # although that round was pruned
    deployed_auc = score_as_deployed(read_folder(settings), EmulatedRun(tmp_path / "runs/study"))
    assert scored == pytest.approx(deployed_auc)
    personalized = read_json(
        "client", "personalize", tmp_path / "study/clients/a.toml", "--run", tmp_path / "runs/study"
    )
    assert personalized["metrics"]["federated"]["auc"] == pytest.approx(scored)
    assert " 0 bad" in run_successfully("verify", tmp_path / "runs/study")
    assert "holds an emulated run" in " ".join(run("run", settings, "--out", emulated.path).stderr.split())
    assert [path for path in scratch.rglob("*") if path.is_file()] == []


@pytest.mark.slow
@pytest.mark.lengthy
def test_run_scores_a_model_whose_scoring_was_interrupted(tmp_path, monkeypatch):
    generator = np.random.default_rng(0)
    table = table_of(PATIENTS)
    files = [write_csv(tmp_path / name, table, patients(1500, generator)) for name in ("a.csv", "b.csv")]
    run_successfully("new", tmp_path / "study", "--from", *files, "--rounds", 2)
    settings = tmp_path / "study/federation.toml"
    emulated = EmulatedRun(tmp_path / "run")

    def press_ctrl_c(*_):
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr("fedbucket.local.results.compare", press_ctrl_c)
        assert run("emulate", settings, "--out", emulated.path, "--until-finished").exit_code == 130
    assert list(emulated.path.rglob("*.py")) == []  # the functions were unpacked elsewhere
    assert "the training has finished" in run("report", emulated.path).stderr
    assert "holds an emulated run" in " ".join(
        run("run", settings, "--out", emulated.path, "--rounds", 3).stderr.split()
    )

    objects = [info.key for info in emulated.parent.list("")]
    run_successfully("run", settings, "--out", emulated.path)
    assert [info.key for info in emulated.parent.list("")] == objects
    assert json.loads(emulated.summary.read_text())["emulated"]["clients"] == {"a": "gcp", "b": "gcp"}
    scored = json.loads(emulated.comparison.read_text())["federated"]["a"]["metrics"]["auc"]
    assert scored == pytest.approx(score_as_deployed(read_folder(settings), emulated))
    assert "finished" not in run("report", emulated.path).stderr


def test_the_notices_of_a_study_are_shown_before_it_is_emulated(tmp_path):
    create(tmp_path, "--epsilon", 50)
    messages = []
    LocalCloud(
        read_folder(tmp_path / "loop/federation.toml"),
        "gcp",
        EmulatedRun(tmp_path / "run"),
        init=None,
        print_line=messages.append,
    )
    assert "warning: ε = 50 is a weak guarantee." in messages


def test_earlier_run_and_foreign_folder_are_preserved(tmp_path):
    emulated = EmulatedRun(tmp_path / "run")
    with claim_folder(emulated, keep_earlier=True):
        emulated.parent.create("key", b"first")
    with claim_folder(emulated, keep_earlier=True) as earlier:
        assert EmulatedRun(earlier).parent.read("key") == b"first"
        assert list(emulated.parent.list("")) == []
    (tmp_path / "logs").mkdir()
    with pytest.raises(RunStopped, match="--out"), claim_folder(EmulatedRun(tmp_path), keep_earlier=False):
        pass


def test_azure_option_names_missing_tools(tmp_path, monkeypatch):
    create(tmp_path)
    monkeypatch.setenv("PATH", "")
    error = run("emulate", tmp_path / "loop/federation.toml", "--cloud", "azure", "--out", tmp_path / "run").stderr
    for command in ("Node.js 26", "npm install --prefix"):
        assert command in error
    # The advice must name the version that the project itself pins.
    assert f"AZURITE_VERSION := {azure_tools.AZURITE_VERSION}" in (ROOT / "Makefile").read_text()


@pytest.mark.parametrize("url", ["gs://fedbucket-emulator", "az://emulator/fedbucket-emulator"])
def test_emulated_bucket_never_reaches_a_real_cloud(monkeypatch, url):
    for name in ("STORAGE_EMULATOR_HOST", "AZURE_STORAGE_CONNECTION_STRING"):
        monkeypatch.delenv(name, raising=False)
    # Remove the real stores, so that this test cannot contact a cloud even if the check is broken.
    for store in ("gcs.GcsStore", "azure.AzureStore"):
        monkeypatch.setattr(f"fedbucket.protocol.stores.{store}", None)
    with pytest.raises(StoreError, match=r"environment\.sh"):
        open_store(url)
