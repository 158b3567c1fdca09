"""`fedbucket client job`, as the image's entry point: real processes, and the queue that starts them."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
from click.testing import CliRunner

from fedbucket.client.attempts import attempting, is_attempt_running
from fedbucket.protocol import keys
from fedbucket.protocol.errors import ConsentRefused, TaskError
from fedbucket.protocol.probing import answer_key
from fedbucket.protocol.stores import exists, open_store
from fedbucket.ui.cli import main
from tests.support.deployment.own_machine import PLAIN, ClientMachine, wait_until
from tests.support.patience import WAIT_TIMEOUT
from tests.support.servers.queues import queue

ROOT = Path(__file__).parents[4]
(ENTRY_POINT,) = [
    json.loads(line.removeprefix("ENTRYPOINT "))
    for line in (ROOT / "Dockerfile").read_text().splitlines()
    if line.startswith("ENTRYPOINT ")
]


@pytest.fixture
def machine(tmp_path: Path) -> ClientMachine:
    """A client with an open round. An attempt to train counts as running for ten minutes."""
    machine = ClientMachine(tmp_path, PLAIN)
    machine.toml.write_text(machine.toml.read_text().replace("time_limit = 1", "time_limit = 600"))
    machine.start()
    return machine


@contextmanager
def execution(machine: ClientMachine, seconds_per_step: float = 0, **variables: str) -> Iterator[subprocess.Popen[str]]:
    """Start the image's entry point as a cloud does, with the settings only in the environment."""
    settings = {"FEDBUCKET_CLIENT": machine.toml.read_text(), "SECONDS_A_STEP": str(seconds_per_step)}
    path = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    environment = {**os.environ, **path, **settings, **variables}
    with subprocess.Popen(
        ENTRY_POINT, cwd=machine.folder, stdout=subprocess.PIPE, text=True, env=environment
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def wait_for_exit(process: subprocess.Popen[str]) -> tuple[int, str, str]:
    """Return the exit status, the logged outcome that alerts match, and the whole log."""
    log, _ = process.communicate(timeout=WAIT_TIMEOUT)
    return process.returncode, json.loads(log.splitlines()[-1])["outcome"], log


def run(machine: ClientMachine, **variables: str) -> tuple[int, str, str]:
    with execution(machine, **variables) as process:
        return wait_for_exit(process)


def has_started_training(machine: ClientMachine) -> bool:
    return any(open_store(machine.state).list(keys.attempts("orchard", 0)))


@pytest.mark.slow
@pytest.mark.lengthy
def test_duplicate_messages_cause_one_training(machine: ClientMachine) -> None:
    with queue(machine.folder / "azurite.log") as tickets:
        queue_variables: Mapping[str, str] = {**tickets.environment, "FEDBUCKET_QUEUE_URL": tickets.url}

        def executions_due(running: int) -> int:
            """Return how many runs of the job Azure's queue scaler would start, with a limit of one at a time."""
            wanted = min(1, tickets.length)
            return max(0, wanted - running)

        tickets.put("a ticket's event")
        tickets.put("the same event, again")
        assert executions_due(running=0) == 1
        with execution(machine, seconds_per_step=0.1, **queue_variables) as first:
            wait_until(lambda: has_started_training(machine))
            assert tickets.length == 0
            tickets.put("the same event, late")
            assert executions_due(running=1) == 0
            status, outcome, log = run(machine)  # a scheduled execution, which bypasses the scaler
            assert (status, outcome) == (0, "done"), log
            assert "skipped, as it may still be running" in log
            status, outcome, log = wait_for_exit(first)
            assert (status, outcome) == (0, "done"), log
        assert exists(machine.parent, str(keys.Answer("orchard", "alder", 0)))
        assert executions_due(running=0) == 1
        # Leave a probe as `fedbucket doctor` does. The next execution must answer it.
        probe_name = "0123456789ab"
        open_store(machine.state).create(keys.probe(prefix="", name=probe_name), b"")
        status, outcome, log = run(machine, **queue_variables)
        assert (status, outcome) == (0, "done"), log
        assert exists(open_store(machine.state), answer_key(probe_name, "event")), "the doctor is answered"
        assert executions_due(running=0) == 0
    state = open_store(machine.state)
    attempts = list(state.list(keys.attempts("orchard", 0)))
    assert len(attempts) == 1


@pytest.mark.slow
@pytest.mark.lengthy
def test_sigterm_saves_a_checkpoint_and_the_retry_resumes(machine: ClientMachine) -> None:
    with execution(machine, seconds_per_step=0.1) as process:
        wait_until(lambda: has_started_training(machine))
        process.send_signal(signal.SIGTERM)
        status, outcome, log = wait_for_exit(process)
    assert (status, outcome) == (75, "paused"), log  # 75 is EX_TEMPFAIL, which asks for a retry
    status, outcome, log = run(machine)
    assert (status, outcome) == (0, "done"), log
    assert "resumes from checkpoint 0" in log


@pytest.mark.lengthy
def test_doctor_expects_no_event_for_a_scheduled_job(tmp_path: Path) -> None:
    machine = ClientMachine(tmp_path, PLAIN, inbox=(tmp_path / "inbox").as_uri())
    state = open_store(machine.state)
    with ThreadPoolExecutor() as pool:
        doctor = pool.submit(
            CliRunner().invoke, main, ["doctor", str(machine.toml), "--wait", str(int(WAIT_TIMEOUT)), "--json"]
        )
        wait_until(lambda: any(state.list(keys.PROBES)))
        status, outcome, log = run(machine, CLOUD_RUN_JOB="alder-job")
        assert (status, outcome) == (0, "done"), log
        verdicts = {finding["check"]: finding["sound"] for finding in json.loads(doctor.result().stdout)}
    assert verdicts["timer trigger"] is True
    assert verdicts["event trigger"] is None  # not checked


@pytest.mark.lengthy
def test_refused_consent_fails_the_job(machine: ClientMachine, capfd) -> None:
    machine.toml.write_text(machine.toml.read_text().replace(PLAIN.sha256, "0" * 64))
    status, outcome, log = run(machine)
    assert status == 1
    assert outcome == "failed"
    assert "ConsentRefused: alder does not agree to orchard" in log
    assert '"outcome": "failed"' in log  # infra/modules/functions-azure/alerts.tf matches this text
    assert "Traceback" not in capfd.readouterr().err


@pytest.mark.lengthy
def test_error_names_an_invalid_queue_url(machine: ClientMachine, capfd) -> None:
    status, outcome, log = run(machine, FEDBUCKET_QUEUE_URL="objects")
    assert status == 1
    assert outcome == "failed"
    assert "objects: expected the URL of a queue" in log
    assert not has_started_training(machine)
    assert "Traceback" not in capfd.readouterr().err


@pytest.mark.slow
@pytest.mark.lengthy
def test_retry_fails_until_the_round_is_answered(machine):
    """A failed attempt blocks the round until `time_limit` has passed. Until then, a retry must not report success."""
    # Record a failed attempt. Here `time_limit=0` only turns off the record's renewal: the job's limit is still 600 s.
    with pytest.raises(TaskError), attempting(open_store(machine.state), "orchard", 0, time_limit=0):
        raise TaskError("no table")
    status, outcome, log = run(machine)
    assert status == 1
    assert outcome == "failed"
    assert "still unanswered" in log
    machine.toml.write_text(machine.toml.read_text().replace("time_limit = 600", "time_limit = 1"))
    wait_until(lambda: not is_attempt_running(open_store(machine.state), "orchard", round_=0, time_limit=1))
    status, outcome, log = run(machine)
    assert (status, outcome) == (0, "done"), log
    assert exists(machine.parent, str(keys.Answer("orchard", "alder", 0)))


def test_a_bug_keeps_its_traceback(monkeypatch):
    def fail(_side):
        raise ExceptionGroup("sweep", [ConsentRefused("no"), ZeroDivisionError()])

    monkeypatch.setattr("fedbucket.ui.cli.client.client_job.on_timer", fail)
    monkeypatch.setattr("fedbucket.ui.cli.client.client_job.logs.log_as_json", lambda: None)
    monkeypatch.setattr("fedbucket.ui.cli.client.client_job.watch_for_shutdown", lambda: lambda: False)
    assert isinstance(CliRunner().invoke(main, ["client", "job"]).exception, ExceptionGroup)
