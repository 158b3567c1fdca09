"""`new --weights`, `client fetch` and `client submit`, stand-alone and in a consortium."""

import json
import os
import re
import subprocess
import sys

import numpy as np
import pytest

import fedbucket
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.client.privacy.noise_level import describe_site_noise
from fedbucket.local.emulators.placement import Placement
from fedbucket.local.emulators.preparation import prepare_run
from fedbucket.protocol.errors import ConsentRefused, SettingsError
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.weights import layout
from fedbucket.reports.runs.folder import RunFolder, read_folder
from fedbucket.studies.create.external import ExternalRequest, write_external_federation
from tests.support.checkout import ROOT
from tests.support.federations.connected import INITIAL, Federation, create, poll, run_successfully, shift_weights
from tests.support.studies.member_folders import MemberFolders, run, text


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_fetch_and_submit_run_a_whole_study(tmp_path):
    federation = Federation(tmp_path, "--secure-aggregation")
    fetch = ("client", "fetch", federation.file(), "--out", "global.npz", "--timeout", 0)
    for number in range(2):
        assert json.loads(run(*fetch, "--json").stdout)["round"] == number
        with np.load("global.npz") as weights:
            np.savez("trained.npz", **shift_weights(weights, 7))
        run_successfully("client", "submit", federation.file(), "trained.npz")
        assert run(*fetch).exit_code == 75  # timed out: the next round is not open yet
        federation.finish_round()
    assert run(*fetch).exit_code == 3  # the study has finished
    with np.load("global.npz") as final:
        # North has half of the examples and adds 7, and the other sites add 1. So each round adds 4 to the initial 1.
        assert final["scale"] == 9
        assert final["steps"] == 7  # an integer counter keeps its initial value


@pytest.mark.lengthy
def test_a_file_is_submitted_without_torch_and_without_its_metadata(tmp_path):
    federation = Federation(tmp_path, "--epsilon", 8, "--no-secure-aggregation")
    (tmp_path / "client.toml").write_text(federation.file().read_text())
    (tmp_path / "trained").write_bytes(layout.dump(shift_weights(INITIAL, 1), {"patient": "secret"}))
    code = "import sys; sys.modules['torch'] = None; from fedbucket.ui.cli import main; main()"
    for words in (["fetch"], ["submit", "trained"]):
        subprocess.run([sys.executable, "-c", code, "client", *words], check=True)
    assert b"secret" not in federation.upload()
    assert layout.load(federation.upload()).keys() == {"w", "scale"}


def test_submit_refuses_unfetched_rounds_and_stale_files(tmp_path):
    federation = Federation(tmp_path)
    np.savez("old.npz", **shift_weights(INITIAL, 1))
    os.utime("old.npz", (0, 0))
    assert "client fetch" in run("client", "submit", federation.file(), "old.npz").stderr
    run_successfully("client", "fetch", federation.file(), "--out", "first.safetensors")
    federation.finish_round()
    run_successfully("client", "submit", federation.file(), "old.npz")  # repeats the first round's submission
    run_successfully("client", "fetch", federation.file())
    # old.npz is older than the last fetch, and the metadata of first.safetensors name the previous round.
    for file in ("old.npz", "first.safetensors"):
        assert "is stale" in run("client", "submit", federation.file(), file).stderr
    assert len(federation.uploads()) == 1


def test_new_says_that_a_network_learns_nothing_at_three_sites(tmp_path):
    output = create(tmp_path, "--epsilon", 4, initial={"w": np.zeros(10_000), "running_var": np.ones(2)})
    assert "Nothing will be learned" in output
    assert "batch normalisation" in output


def test_the_emulator_marks_excess_noise_as_a_warning(tmp_path):
    create(tmp_path, "--epsilon", 4, initial={"w": np.zeros(10_000)})
    placement = Placement(read_folder(tmp_path / "loop/federation.toml"), "gcp")
    lines = []
    prepare_run(placement, RunFolder(tmp_path / "run"), None, lines.append)
    (line,) = [line for line in lines if "Nothing will be learned" in line]
    assert line.startswith("warning: ")


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("epsilon", "size", "warning"),
    [(8, 10_000, "The training added almost only noise"), (8, 4, "The model is noisy"), (100, 4, "")],
)
def test_the_report_warns_if_the_noise_exceeds_every_update(tmp_path, epsilon, size, warning):
    federation = Federation(tmp_path, "--epsilon", epsilon, "--no-secure-aggregation", initial={"w": np.zeros(size)})
    federation.finish_round()
    federation.finish_round()
    output = run_successfully("report", federation.bucket.url, "--out", "report.html")
    if warning:
        assert f"warning: {warning}" in output
    else:
        assert "Hiding one whole site" not in output


@pytest.mark.parametrize("sites", [3, 10, 100])
def test_the_manual_gives_the_noise_that_new_computes(tmp_path, sites):
    np.savez("initial.npz", **INITIAL)
    figures = []
    examples = {f"site-{number}": 1 + number for number in range(sites)}
    for name, masked in (("masked", True), ("open", False)):
        settings = write_external_federation(
            tmp_path / name, ExternalRequest(tmp_path / "initial.npz", examples, 8, masked)
        )
        description = str(describe_site_noise(settings, 10_000))
        match = re.search(r"about (?P<figure>\S+)", description)  # such as "about 0.5"
        figures.append(match["figure"])
    assert f"| {sites} | {' | '.join(figures)} |" in (ROOT / "docs/how-to/finished-weights.md").read_text()


@pytest.mark.parametrize(
    "options",
    [
        "--template image",
        "--client north",
        "--client a=1 --client a=2",
        "--client Á=1",
        "--clip-norm 2",
        "--rounds 99999",
        "--sites 2 --secure-aggregation",
        "--epsilon 1 --clip-norm nan",
    ],
)
def test_new_refuses_unusable_options_and_leaves_no_folder(tmp_path, options):
    np.savez("initial.npz", **INITIAL)
    if "--epsilon" not in options:
        options += " --no-privacy"
    assert run("new", "loop", "--weights", "initial.npz", *options.split()).exit_code in {1, 2}
    assert not (tmp_path / "loop").exists()


def test_run_points_to_emulate(tmp_path):
    create(tmp_path)
    assert "fedbucket emulate" in run("run", "loop/federation.toml").stderr
    assert not (tmp_path / "runs").exists()


@pytest.mark.lengthy
def test_review_warns_of_excessive_noise(tmp_path):
    clients = ("alder", "cedar", "elm")
    members = MemberFolders(tmp_path, clients)
    create(tmp_path, "--epsilon", 4, initial={"w": np.zeros(10_000)})
    sizes = [f"--set=client.{client}.examples=400" for client in clients]
    run_successfully(
        "start", "loop/federation.toml", "--parent", members.bucket.url, "--purpose", "Try it", "--yes", *sizes
    )
    # The study protects whole sites, and the member's budget is per row, so it needs `--other-budget`.
    assert "Nothing will be learned" in text(members.approve("alder", "--other-budget", 20))


@pytest.mark.lengthy
def test_consortium_runs_an_external_study(tmp_path):
    clients = ("alder", "cedar", "elm")
    members = MemberFolders(tmp_path, clients)
    create(tmp_path, "--epsilon", 8)
    sizes = [f"--set=client.{client}.examples=400" for client in clients]
    run_successfully(
        "start", "loop/federation.toml", "--parent", members.bucket.url, "--purpose", "Try it", "--yes", *sizes
    )
    settings = read_settings(members.bucket, "grove.loop")
    with pytest.raises(SettingsError, match="fedbucket approve"):
        fedbucket.connect(members.file("alder"))
    for client in clients:
        review = text(members.approve(client, "--other-budget", 20))
        assert "Each member runs its own code" in review
        assert "data-client-replace-one" in review  # the ledger for the budget per site
    members.step(2)  # `client run` relays the decisions, and trains nothing
    connections = [fedbucket.connect(members.file(client)) for client in clients]
    for _ in range(2):
        for connection in connections:
            poll(connection).submit(shift_weights(INITIAL, 1))
        members.step(2)
    assert list(connections[0].rounds(timeout=0)) == []
    assert len(Ledger(connections[0].state, "data-client-replace-one").charges(settings.sha256)) == 2
    assert list(members.member("alder").masking_keys.list("")) == []
    assert "2 rounds, 0 bad" in run_successfully("verify", members.bucket.url)

    # A derived study starts from the initial weights again. A member that withdraws from it can no longer submit.
    run_successfully("start", "--parent", members.bucket.url, "--from", "loop", "--name", "again", "--yes")
    for client in clients:
        members.approve(client)
        assert poll(fedbucket.connect(members.file(client))) is None  # the parent has not opened the study yet
    members.step()
    round_ = poll(fedbucket.connect(members.file("alder")))
    assert round_.weights["scale"] == INITIAL["scale"]
    run_successfully("withdraw", members.file("alder"), "--study", "again", "--yes")
    with pytest.raises(ConsentRefused, match=r"has left .*; nothing more is sent"):
        round_.submit(shift_weights(INITIAL, 1))
