"""`invite`, `join` and `admit` check their tools first, and can be run again after any failure."""

import io
import itertools
import json
import os
import shlex
import shutil
import subprocess
import sys
import tomllib
from contextlib import chdir, redirect_stdout

import pytest
from click.testing import CliRunner

from fedbucket.protocol.errors import StoreUnavailable
from fedbucket.protocol.stores import azure, gcs
from fedbucket.protocol.stores.file import FileStore
from fedbucket.ui.cli import main
from tests.infra import terraform_stand_in
from tests.infra.clouds import GCP, CloudParties, install_stand_ins
from tests.infra.terraform_stand_in import UUID
from tests.support.studies.parties import write_table

pytestmark = pytest.mark.lengthy

AZURE = f"--cloud azure --subscription {UUID} --region north --libraries ../../libraries"
INVITE = "invite --name cardio --create-backend --auto-approve"
REJOIN = "join ../parent/cardio.invitation.json"
JOIN = f"{REJOIN} --id lyon --data rows.csv --examples 150 --no-require-dp --upload --create-backend --auto-approve"
ADMIT = "admit ../lyon/lyon.card.json --auto-approve"
COLLEAGUE = "bbbbbbbb-bbbb-4bbb-8bbb-bbbbbbbbbbbb"


@pytest.fixture
def parties(tmp_path, monkeypatch):
    """Parties whose buckets are folders beside their own, so that copying one folder saves the whole account."""
    parties = CloudParties(tmp_path / "parties")
    monkeypatch.setenv("PATH", install_stand_ins(tmp_path))
    monkeypatch.setenv("STAND_IN_ACCOUNT", "account")
    monkeypatch.setattr("fedbucket.deployment.cloud.account_setup._ROLE_CHECK_PAUSE", 0)
    monkeypatch.setattr("fedbucket.ui.cli.consortium.invite.package", lambda *_, **__: None)  # slow, and only local
    monkeypatch.setattr("fedbucket.ui.cli.consortium.cloud_member.build_package", lambda *_, **__: None)
    for backend in (gcs, azure):
        monkeypatch.setattr(backend, "open_url", lambda url, bucket, *_: FileStore(parties.root / "buckets" / bucket))
    (tmp_path / "libraries").mkdir()
    write_table(parties.root / "lyon/rows.csv", "lyon")
    return parties


@pytest.fixture
def fast_terraform(monkeypatch):
    """Run Terraform's stand-in within this process, for the tests that call it a thousand times."""
    run = subprocess.run

    def run_program(command, **options):
        if command[0] != "terraform" or ("apply" in command and "env" in options):
            return run(command, **options)
        monkeypatch.setattr(sys, "argv", command)
        with redirect_stdout(io.StringIO()) as output:
            terraform_stand_in.main()
        return subprocess.CompletedProcess(command, 0, output.getvalue())

    monkeypatch.setattr(subprocess, "run", run_program)


def attempt(parties, party, line, answers=None, **environment):
    environment["XDG_STATE_HOME"] = str(parties.root / "home")
    with chdir(parties.root / party):
        return CliRunner().invoke(main, shlex.split(line), answers, environment, catch_exceptions=False)


def fail_call(parties, party, line, number):
    """Run a command whose external call of this number fails, and return whether it made that many."""
    calls = itertools.count()
    run = subprocess.run

    def run_program(command, **options):
        if next(calls) != number:
            return run(command, **options)
        if "apply" in command:
            return run(command, env=os.environ | {"FAILS": "apply"}, **options)
        return run(["false"], **options)

    def failing(method):
        def request(*arguments, **options):
            if next(calls) == number:
                raise StoreUnavailable("no answer")
            return method(*arguments, **options)

        return request

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(subprocess, "run", run_program)
        for name in ("create", "writer", "read", "list", "stat", "remove"):
            patch.setattr(FileStore, name, failing(getattr(FileStore, name)))
        attempt(parties, party, line)
    return next(calls) > number


def fail_each_call(parties, party, line):
    """Yield after each possible failure of a command, which always starts from the same account."""
    saved = shutil.copytree(parties.root, parties.root.with_name("saved"))
    number = 0
    while fail_call(parties, party, line, number):
        yield
        shutil.rmtree(parties.root)
        shutil.copytree(saved, parties.root)
        (parties.root.parent / "calls").write_text("")
        number += 1
    assert number > 5
    shutil.rmtree(saved)


def deployed_budget(parties):
    (settings,) = parties.terraform_root("lyon").read_outputs("settings")
    return tomllib.loads(settings)["budget"]["epsilon"]


def deploy(parties, placement=GCP):
    parties.run("parent", f"{INVITE} {placement}")
    parties.run("lyon", f"{JOIN} {placement} --budget 10")
    return parties.terraform_root("lyon")


def switch_folder(root, copy):
    """Continue in a colleague's copy of the root, which has the same backend."""
    shutil.copy(root.folder / "stand-in.state", copy)
    shutil.rmtree(root.folder)
    shutil.copytree(copy, root.folder)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("placement", "alert"),
    [(GCP, "a@b.example"), pytest.param(AZURE, "c@d.example", marks=pytest.mark.slow)],
    ids=["same", "changed"],
)
@pytest.mark.usefixtures("fast_terraform")
def test_invite_survives_each_failure(parties, placement, alert):
    for _ in fail_each_call(parties, "parent", f"{INVITE} {placement} --alert a@b.example"):
        parties.run("parent", f"{INVITE} {placement} --alert {alert}")
        assert parties.terraform_root().read_variables()["alert_emails"] == [alert]
        assert parties.invitation.exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("placement", "budget"), [(AZURE, 100), pytest.param(GCP, 10, marks=pytest.mark.slow)], ids=["same", "changed"]
)
@pytest.mark.usefixtures("fast_terraform")
def test_join_survives_each_failure(parties, placement, budget):
    parties.run("parent", f"{INVITE} {placement}")
    for _ in fail_each_call(parties, "lyon", f"{JOIN} {placement} --budget 100"):
        has_joined = (parties.root / "lyon/client.toml").exists()  # from then on, only the file changes the budget
        expected = 100 if has_joined else budget
        parties.run("lyon", f"{JOIN} {placement} --budget {expected}")
        assert deployed_budget(parties) == expected
        assert parties.card("lyon").exists()


@pytest.mark.slow
@pytest.mark.usefixtures("fast_terraform")
def test_admit_survives_each_failure(parties):
    deploy(parties)
    remove = "admit --remove lyon --auto-approve"
    for line, rerun, granted in ((ADMIT, ADMIT, ["lyon"]), (remove, remove, []), (ADMIT, remove, [])):
        for _ in fail_each_call(parties, "parent", line):
            parties.run("parent", rerun)
            assert parties.granted == granted


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("old_root", ["", "yes"])
def test_a_failed_removal_is_reported_until_an_apply_succeeds(parties, monkeypatch, old_root):
    monkeypatch.setenv("STAND_IN_OLD_ROOT", old_root)
    deploy(parties)
    parties.run("parent", ADMIT)
    for _ in range(2):
        attempt(parties, "parent", "admit --remove lyon --auto-approve", FAILS="apply")
    if not old_root:
        assert "not applied" in parties.run("parent", "admit --finish", status=1)
    assert "may still have access" in parties.run("parent", "admit")


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("old_root", ["", "yes"])
def test_an_undone_change_stays_undone(parties, monkeypatch, old_root):
    monkeypatch.setenv("STAND_IN_OLD_ROOT", old_root)
    root = deploy(parties)
    settings = root.folder / "client.toml"
    task = root.folder / "tasks/task.py"
    before = settings.read_text()
    settings.write_text(before.replace("10.0", "100.0"))
    task.write_text("import torch\n")
    assert attempt(parties, "lyon", f"{REJOIN} --auto-approve", FAILS="apply").exit_code == 1
    settings.write_text(before)
    task.unlink()
    parties.run("lyon", f"{REJOIN} --auto-approve")
    assert deployed_budget(parties) == 10
    assert not task.exists()


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(("answers", "budget"), [("n\n", 10), ("y\n", 100)])
def test_a_larger_budget_needs_a_confirmation(parties, monkeypatch, answers, budget):
    monkeypatch.setenv("STAND_IN_CONFIRMS", "yes")
    root = deploy(parties)
    colleague = shutil.copytree(root.folder, parties.root / "colleague")
    settings = root.folder / "client.toml"
    settings.write_text(settings.read_text().replace("10.0", "100.0"))
    attempt(parties, "lyon", f"{REJOIN} --apply", "n\n")
    assert deployed_budget(parties) == 10
    attempt(parties, "lyon", f"{REJOIN} --apply", "y\n")

    switch_folder(root, colleague)
    for _ in range(2):
        assert "ε = 10 to 100" in parties.run("lyon", f"{REJOIN} --auto-approve", status=1)
    assert attempt(parties, "lyon", f"{REJOIN} --apply", answers).exit_code == 0
    assert deployed_budget(parties) == budget


@pytest.mark.parametrize("refused", ["storage account create", "apply"])
def test_another_region_works_after_a_refusal(parties, refused):
    assert attempt(parties, "parent", f"{INVITE} {AZURE}", FAILS=refused).exit_code == 1
    parties.run("parent", f"{INVITE} {AZURE} --region south")
    assert parties.terraform_root().read_variables()["location"] == "south"
    assert sum("group create" in call for call in parties.calls) == 1


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("old_root", ["", "yes"])
def test_an_operator_stays_until_removed(parties, monkeypatch, old_root):
    monkeypatch.setenv("STAND_IN_OLD_ROOT", old_root)
    root = parties.terraform_root()
    parties.run("parent", f"{INVITE} {AZURE}")
    first = shutil.copytree(root.folder, parties.root / "first")
    (parties.root / "second").mkdir()
    switch_folder(root, parties.root / "second")
    attempt(parties, "parent", f"{INVITE} {AZURE} --alert a@b.example", STAND_IN_USER=COLLEAGUE)
    assert root.read_outputs("operators") == [[UUID, COLLEAGUE]]
    switch_folder(root, first)
    parties.run("parent", "admit --auto-approve")
    assert root.read_outputs("operators") == [[UUID, COLLEAGUE]]
    root.write(root.read_record("parent"), root.read_variables() | {"operators": [UUID]})
    parties.run("parent", "admit --auto-approve")
    assert root.read_outputs("operators") == [[UUID]]


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(
    ("environment", "remedy"),
    [
        ({}, "placeholder"),
        ({"TERRAFORM_VERSION": "1.11.1"}, "1.11.2"),
        ({"TERRAFORM_VERSION": "1.9.8"}, "1.11.2"),
        ({"AZ_VERSION": "2.86.0"}, "az upgrade"),
        ({"DEFAULT_TENANT": "other"}, "az account set"),
    ],
)
def test_an_unusable_tool_changes_nothing(parties, tmp_path, environment, remedy):
    deploy(parties, AZURE)
    if not environment:
        (tmp_path / "terraform").write_text("#!/bin/sh\necho Install Terraform first.\n")
    (tmp_path / "calls").write_text("")
    (parties.root / "new").mkdir()
    before = parties.files()
    for party, line in (("new", f"{INVITE} {AZURE}"), ("new", f"{JOIN} {AZURE}"), ("parent", ADMIT)):
        assert remedy in attempt(parties, party, line, **environment).output
    assert parties.files() == before
    assert not any("create" in call for call in parties.calls)


@pytest.mark.usefixtures("fast_terraform")
def test_each_command_is_repeated_after_an_import(parties):
    """test_recovery.py shows that the real Terraform stores null."""
    steps = [("parent", f"{INVITE} {GCP}"), ("lyon", f"{JOIN} {GCP} --budget 10"), ("parent", ADMIT)]
    for party, line in steps:
        assert attempt(parties, party, line, FAILS="apply").exit_code == 1
        state = parties.terraform_root(party).folder / "stand-in.state"
        unknown = {name: {"value": None} for name in ("completed_files", "card", "cards", "settings")}
        state.write_text(json.dumps(json.loads(state.read_text()) | unknown))
        assert "may undo" not in parties.run(party, line)
    (cards,) = parties.terraform_root().read_outputs("cards")
    assert list(cards) == ["lyon"]


@pytest.mark.usefixtures("fast_terraform")
def test_invite_and_join_explain_azures_passcode(parties):
    invited = parties.run("parent", f"{INVITE} {AZURE} --alert ops@office.example")
    joined = parties.run("lyon", f"{JOIN} {AZURE} --alert dpo@lyon.example")
    for printed, address in [(invited, "ops@office.example"), (joined, "dpo@lyon.example")]:
        assert f"expires after 30 minutes. Tell the recipients now: {address}" in printed
        assert "select Resend" in printed
    assert "passcode" not in parties.run("parent", ADMIT)


@pytest.mark.usefixtures("fast_terraform")
def test_an_apply_by_hand_is_told_of_the_passcode_beforehand(parties):
    written = parties.run("parent", f"invite --name cardio {AZURE} --alert ops@office.example")
    assert "Tell the recipients now" in written
    parties.terraform_root().apply(auto_approve=True)
    assert "select Resend" in parties.run("parent", "invite --name cardio --finish")


@pytest.mark.usefixtures("fast_terraform")
def test_a_deployment_without_recipients_warns(parties):
    printed = parties.run("parent", f"{INVITE} {GCP}")
    assert "No address gets this deployment's alerts" in printed
    assert "--region NAME --alert EMAIL" in printed  # the command that the members copy
    override = parties.terraform_root().folder / "override.tf"
    override.write_text('module "parent" { alert_emails = ["ops@office.example"] }')
    assert "No address" not in parties.run("parent", "invite --name cardio --auto-approve")
    override.unlink()
    printed = parties.run("parent", "invite --name cardio --auto-approve --alert ops@office.example")
    assert "No address" not in printed
    assert "passcode" not in printed
