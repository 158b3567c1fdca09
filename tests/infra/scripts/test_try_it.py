"""`deploy/try-it.sh` and `deploy/try-it-azure.sh`, without an account: what they call and say, in what order."""

import shlex
import sys
from pathlib import Path

import pytest

from tests.infra.scripts.trials import Trial

SCRIPTS = pytest.mark.parametrize("script", ["try-it.sh", "try-it-azure.sh"])
STEPS = (
    " -m venv ",
    "fedbucket new WORK/made-up",
    "fedbucket package ",
    " init ",
    " apply ",
    " output -json card",
    "fedbucket new WORK/trial --deployed WORK/cards",
    "fedbucket settings WORK/federation.toml",
    " apply ",
    "fedbucket start WORK/federation.toml --parent gs://parent --task WORK/made-up/task.py",
    "fedbucket status --parent gs://parent",
    "fedbucket verify --parent gs://parent",
    "fedbucket report --parent gs://parent --out WORK/report.html",
)


def in_order(calls: list[str], parts: tuple[str, ...]) -> bool:
    left = iter(calls)
    return all(any(part in call for call in left) for part in parts)


@SCRIPTS
def test_a_trial_deploys_begins_waits_and_checks(script: str, tmp_path: Path) -> None:
    trial = Trial(tmp_path, script)
    done = trial.run()
    assert done.returncode == 0, done.stderr
    assert in_order(trial.calls, STEPS), "\n".join(trial.calls)
    assert f"deploy/{script} my-project destroy" in done.stdout
    assert 'settings_sha256 = "5e77"' in (trial.work / "client.toml").read_text()
    assert (trial.work / "federation.toml").read_text() == 'rounds = 3\n\n[metrics]\nshare = "open"\n'


@SCRIPTS
def test_what_is_destroyed_leaves_nothing_on_this_machine(script: str, tmp_path: Path) -> None:
    trial = Trial(tmp_path, script)
    trial.run()
    assert trial.run("destroy").returncode == 0
    assert any(" destroy " in call for call in trial.calls)
    assert not trial.work.exists()
    again = trial.run("destroy")
    assert (again.returncode, "There is nothing to remove" in again.stderr) == (1, True)


def test_an_apply_that_fails_for_a_new_right_is_tried_again(tmp_path: Path) -> None:
    trial = Trial(tmp_path)
    assert trial.run(FAILS=" apply :2").returncode == 0
    assert [call for call in trial.calls if call.startswith("sleep")] == ["sleep 30", "sleep 60"]


def test_a_trial_that_fails_says_what_is_left_and_the_same_command_goes_on(tmp_path: Path) -> None:
    trial = Trial(tmp_path)
    done = trial.run(FAILS=" apply ")
    assert done.returncode == 1
    assert "to go on:         deploy/try-it.sh my-project\n" in done.stderr
    assert "to remove it all: deploy/try-it.sh my-project destroy\n" in done.stderr
    suffix = (trial.work / "suffix").read_text()
    assert trial.run().returncode == 0
    assert (trial.work / "suffix").read_text() == suffix
    assert "python3 -m venv" not in "\n".join(trial.calls), "installed before"


@pytest.mark.parametrize(
    ("script", "settings", "said"),
    [
        ("try-it.sh", {"FAILS": "auth application-default"}, "Type: gcloud auth login --update-adc"),
        ("try-it.sh", {"FAILS": "projects describe"}, "You see no project of the id my-project."),
        ("try-it.sh", {"BILLING": "False"}, "Type: gcloud billing projects link my-project --billing-account ACCOUNT"),
        ("try-it-azure.sh", {"AZ_VERSION": "2.86.0"}, "Type: az upgrade"),
        ("try-it-azure.sh", {"AZ_VERSION": "2.9.1"}, "Type: az upgrade"),
        ("try-it-azure.sh", {"FAILS": "get-access-token"}, "Type: az login"),
        ("try-it-azure.sh", {"FAILS": "account show"}, "You see no subscription my-project."),
    ],
)
def test_what_is_missing_is_said_in_a_sentence_before_anything_is_made(
    script: str, settings: dict[str, str], said: str, tmp_path: Path
) -> None:
    trial = Trial(tmp_path, script)
    done = trial.run(**settings)
    assert done.returncode == 1
    assert said in done.stderr
    assert len(done.stderr.strip().splitlines()) == 1
    assert not any(" init " in call for call in trial.calls)
    assert not trial.work.exists()


def test_a_tool_that_is_not_installed_is_named(tmp_path: Path) -> None:
    trial = Trial(tmp_path)
    trial.run(FAILS="gcloud")
    (tmp_path / "deploy" / "try-it.sh").write_text(
        (tmp_path / "deploy" / "try-it.sh").read_text().replace("need gcloud", "need no-such-tool")
    )
    assert "no-such-tool is missing." in trial.run().stderr


@pytest.mark.slow
def test_a_trial_in_folders_trains_three_rounds_and_every_model_is_good(tmp_path: Path) -> None:
    """`fedbucket` is the real one here, and the timers of both sides stand in for the functions."""
    trial = Trial(tmp_path)
    data = trial.work / "made-up" / "data" / "hospital-a.csv"
    done = trial.run(
        PARENT=(tmp_path / "parent").as_uri(),
        DATA=str(data),
        FEDBUCKET=str(Path(sys.executable).with_name("fedbucket")),
        PYTHON=sys.executable,
        PLAY=str(Path(__file__).with_name("play.py")),
    )
    assert done.returncode == 0, done.stderr
    assert "finished after 3 rounds" in done.stdout
    assert "3 rounds, 0 bad" in done.stdout
    assert "round 3: " in trial.report
    assert "accuracy" in (trial.work / "report.html").read_text()


@pytest.mark.parametrize(("script", "region"), [("try-it.sh", "europe-west1"), ("try-it-azure.sh", "swedencentral")])
def test_a_trial_has_a_default_region(script: str, region: str, tmp_path: Path) -> None:
    assert Trial(tmp_path, script).run().returncode == 0
    assert set((tmp_path / "tools" / "region").read_text().split()) == {region}


@SCRIPTS
def test_a_trial_keeps_the_region_it_was_given_until_it_is_destroyed(script: str, tmp_path: Path) -> None:
    trial = Trial(tmp_path, script)
    applied = tmp_path / "tools" / "region"
    for arguments in (["north1"], []):
        assert trial.run(*arguments).returncode == 0
        assert set(applied.read_text().split()) == {"north1"}
    moved = trial.run("south2")
    assert (moved.returncode, "north1" in moved.stderr) == (1, True)
    assert not any(" init " in call for call in trial.calls)
    assert trial.run("destroy").returncode == 0
    assert set(applied.read_text().split()) == {"north1"}
    assert trial.run("south2").returncode == 0


def test_a_trial_of_an_earlier_version_stays_in_the_region_of_its_state(tmp_path: Path) -> None:
    trial = Trial(tmp_path, "try-it-azure.sh")
    trial.work.mkdir(parents=True)
    (trial.work / "terraform.tfstate").write_text('{\n  "location": "westeurope",\n}')
    assert trial.run().returncode == 0
    assert set((tmp_path / "tools" / "region").read_text().split()) == {"westeurope"}


def test_a_refused_region_is_named_and_not_retried(tmp_path: Path) -> None:
    trial = Trial(tmp_path, "try-it-azure.sh")
    done = trial.run("westeurope", FAILS=" apply ", SAYS="403 RequestDisallowedByAzure: not accepting new customers")
    assert done.returncode == 1
    assert "RequestDisallowedByAzure" in done.stderr
    assert "region westeurope" in done.stderr
    assert not any(call.startswith("sleep") for call in trial.calls)


def test_a_login_without_a_second_factor_is_not_blamed_on_the_region(tmp_path: Path) -> None:
    trial = Trial(tmp_path, "try-it-azure.sh")
    done = trial.run(FAILS=" apply ", SAYS="401 RequestDisallowedByAzure: authenticate through MFA")
    assert done.returncode == 1
    assert "az login" in done.stderr
    assert "another region" not in done.stderr
    assert not any(call.startswith("sleep") for call in trial.calls)


def test_text_that_is_no_region_is_refused_before_anything_is_created(tmp_path: Path) -> None:
    trial = Trial(tmp_path, "try-it-azure.sh")
    assert trial.run("West Europe").returncode == 1
    assert not trial.work.exists()


def test_the_service_agent_of_pubsub_is_created_before_terraform_grants_it_roles(tmp_path: Path) -> None:
    trial = Trial(tmp_path)
    trial.run()
    created = next(at for at, call in enumerate(trial.calls) if "identity create --service pubsub" in call)
    assert created < min(at for at, call in enumerate(trial.calls) if " apply " in call)


def test_a_region_without_cloud_scheduler_needs_another_for_the_timer(tmp_path):
    trial = Trial(tmp_path)
    assert "no Cloud Scheduler" in trial.run("europe-north1").stderr
    assert not trial.work.exists()
    assert trial.run("europe-north1", TF_VAR_timer_region="europe-west1").returncode == 0


@pytest.mark.parametrize(
    ("error", "remedy"),
    [
        ("Free trial subscription is not supported", "pay-as-you-go"),
        ("RedundancyConfigurationNotAvailableInRegion", "no availability zones"),
    ],
)
def test_a_free_trial_or_a_region_without_zones_is_named_and_not_retried(error, remedy, tmp_path):
    trial = Trial(tmp_path, "try-it-azure.sh")
    assert remedy in trial.run(FAILS=" apply ", SAYS=error).stderr
    assert "sleep 30" not in trial.calls


@pytest.mark.parametrize("call", [" apply ", "add-iam-policy-binding"])
@pytest.mark.parametrize(
    "error",
    ["users do not belong to a permitted\n│ customer", "denied by constraints/iam.managed.allowedPolicyMembers"],
)
def test_domain_restricted_sharing_is_named_and_not_retried(call, error, tmp_path):
    trial = Trial(tmp_path)
    done = trial.run(FAILS=call, SAYS=error)
    assert done.returncode == 1
    assert "iam.allowedPolicyMemberDomains" in done.stderr
    assert "sleep 30" not in trial.calls


def test_the_commands_after_a_failure_quote_a_subscriptions_name(tmp_path):
    done = Trial(tmp_path, "try-it-azure.sh", "St Mary's subscription").run(FAILS="fedbucket verify")
    command = done.stderr.partition("to remove it all:")[2].splitlines()[0]
    assert shlex.split(command) == ["deploy/try-it-azure.sh", "St Mary's subscription", "destroy"]
