"""The Markdown report that the try-it scripts write, tested with stand-ins for the cloud tools.

The keywords of `Trial.run` control the stand-ins. A call that contains FAILS fails
with the message SAYS. LOGGED is the text of the cloud's logs, and FINDS is added to the doctor's output.
"""

import re

import pytest

from fedbucket import __version__
from tests.infra.scripts.trials import Trial

pytestmark = pytest.mark.lengthy

STUDY = {
    "draft the study": "fedbucket new",
    "invite": "fedbucket invite",
    "join": "fedbucket join",
    "admit": "fedbucket admit",
    "start the study": "fedbucket start",
    "approve the study": "fedbucket approve",
    "train three rounds": "fedbucket status",
    "verify the models": "fedbucket verify",
    "write the study's page": "fedbucket report",
}
# For each script and step, part of a call whose failure fails that step. "" means that `fail_at` has a special case.
STEPS = {
    "try-it.sh": {
        "check tools and login": "print-access-token",
        "choose the region": "",
        "check Cloud Scheduler": "enable cloudscheduler",
        "prepare the folder": "",
        "install fedbucket": "pip install",
        "grant Storage Admin": "add-iam-policy-binding",
        **STUDY,
    },
    "try-it-azure.sh": {
        "check tools and login": "get-access-token",
        "check the Azure CLI": "az version",
        "choose the region": "",
        "prepare the folder": "",
        "install fedbucket": "pip install",
        **STUDY,
    },
}
PRIVATE = {  # a value, and a line in which a tool may print it
    "My-Project": "gs://{}-parent",
    "482910473625": "gcf-v2-sources-{}-europe-west1",
    "5D1F0C3A-77aa-4bbb-8ccc-0123456789ab": "/subscriptions/{}/resourceGroups",
    "0a1b2c3d": "az://hospitala{}/state",
    "first.last": "user:{}@hospital.example",
    "01A2B3-C4D5E6-F7A8B9": "billingAccounts/{}",
    "clinic-root": "/managementGroups/{}/providers",
    "clinictenant": "{}.onmicrosoft.com",
    "203.0.113.7": "from {}",
    "a0AfB_made-up": "got ya29.{}",
    "c2lnbmF0dXJl": "eyJhbGciOi.eyJzdWIi.{}",
    "opaque-value": "Authorization: Bearer {}",
    "signed%2B": "https://a.example/b?sv=1&sig={}",
    "a2V5a2V5": "AccountName=a;AccountKey={};",
    "made~up": '"client_secret": "{}"',
    "hunter2": "http://user:{}@proxy:8080",
    "MIIEvQ": "-----BEGIN PRIVATE KEY-----\n{}\n-----END PRIVATE KEY-----",
}


def read_steps(report):
    """Return (step, outcome) for each row of the report's table of steps."""
    step_row = r"^\| (?P<step>.+) \| \d+ \| (?P<outcome>\w+) \|$"  # as in "| verify | 12 | ok |"
    return re.findall(step_row, report, re.MULTILINE)


def fail_at(trial, step):
    if step == "choose the region":
        return trial.run("No Region")
    if step == "prepare the folder":
        (trial.work / "region").mkdir(parents=True)  # a folder where the script expects a file
    return trial.run(FAILS=STEPS[trial.script][step], SAYS="the cause")


@pytest.mark.parametrize("script", STEPS)
def test_a_successful_trial_reports_everything(script, tmp_path):
    trial = Trial(tmp_path, script)
    process = trial.run(LOGGED="on_timer failed once")
    (file,) = tmp_path.glob("runs/*.md")
    assert str(file) in process.stdout
    assert read_steps(trial.report) == [(step, "ok") for step in STEPS[script]]
    # `fedbucket doctor` prints this check, and runs once for the parent and once for the client.
    assert trial.report.count("timer trigger") == 2
    for fact in ("**succeeded**", __version__, "Terraform v1.15.5", "round 1: 42 s", "on_timer failed once"):
        assert fact in trial.report


@pytest.mark.sampled(cases=6)
@pytest.mark.parametrize(("script", "step"), [(script, step) for script in STEPS for step in STEPS[script]])
def test_a_failure_at_any_step_is_reported(script, step, tmp_path):
    trial = Trial(tmp_path, script)
    assert fail_at(trial, step).returncode != 0
    *earlier, last = read_steps(trial.report)
    assert last == (step, "failed")
    assert "**failed**" in trial.report
    assert "## Errors of the last step\n\n    " in trial.report
    if ("admit", "ok") in earlier:  # the doctor, which checks the triggers, runs only after a deployment
        assert "timer trigger" in trial.report
    else:
        assert "timer trigger" not in trial.report


@pytest.mark.parametrize("script", STEPS)
def test_secrets_and_identifiers_are_replaced_in_every_section(script, tmp_path):
    lines = [line.format(value) for value, line in PRIVATE.items()]
    coloured_error_code = "\x1b[31m# AADSTS7000229"  # not a secret: the report must keep it, without its colour
    text = "\n".join([*lines, str(tmp_path), coloured_error_code])
    trial = Trial(tmp_path, script)
    trial.run(FAILS="fedbucket verify", SAYS=text, LOGGED=text, FINDS=text)
    assert [value for value in [*PRIVATE, str(tmp_path)] if value in trial.report] == []
    assert trial.report.count("\n    # AADSTS7000229\n") >= 4  # in the error, the logs and both runs of the doctor


@pytest.mark.parametrize(("script", "call"), [("try-it.sh", "logging read"), ("try-it-azure.sh", "az rest")])
def test_unreadable_logs_do_not_look_like_no_errors(script, call, tmp_path):
    trial = Trial(tmp_path, script)
    trial.run(FAILS=call)
    assert "Reading the logs failed" in trial.report


def test_a_fault_that_doctor_finds_is_shown_after_a_success(tmp_path):
    trial = Trial(tmp_path)
    assert "WRONG  event trigger" in trial.run(FINDS="WRONG  event trigger").stdout
    assert "doctor found faults" in trial.report


def test_an_interrupted_trial_reports_without_waiting_for_doctor(tmp_path):
    """The stand-in for `fedbucket verify` sends SIGNAL to the script."""
    trial = Trial(tmp_path)
    assert trial.run(SIGNAL="TERM").returncode == 130  # the script's exit code for an interruption
    assert read_steps(trial.report)[-1] == ("verify the models", "interrupted")
    assert "timer trigger" not in trial.report


def test_a_failed_destroy_is_reported(tmp_path):
    trial = Trial(tmp_path)
    trial.run()
    trial.run("destroy", FAILS=" destroy ")
    assert read_steps(trial.report)[-1] == ("destroy", "failed")
