"""`fedbucket client run` and `client evaluate`: a self-hosted client.

`Participation` is the command's polling loop. With `alone=True`, it assumes that the client has no other process.
Its `poll()` returns True if nothing failed, even if there was no work. PLAIN is a study of two rounds without privacy.
"""

import io
import json
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import redirect_stderr, suppress
from dataclasses import replace
from pathlib import Path

import boto3
import pytest
from click.testing import CliRunner

from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.aggregator.rounds import Parent
from fedbucket.client import rounds as client_rounds
from fedbucket.client.assignment import Assignment
from fedbucket.client.checkpoints import Pace
from fedbucket.client.private_state import open_state
from fedbucket.client.rounds import Client
from fedbucket.client.update import Learned
from fedbucket.deployment.self_hosted.client_loop import Participation
from fedbucket.networks.pytorch.model_weights.first_model import initial_model
from fedbucket.networks.pytorch.site_round import LocalTraining
from fedbucket.protocol import keys
from fedbucket.protocol.errors import StoreUnavailable, TaskError, TrainingPaused
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.stores import Store, exists, open_store
from fedbucket.protocol.stores.memory import MemoryStore
from fedbucket.protocol.weights import layout
from fedbucket.ui.cli import main
from fedbucket.ui.cli.client import client_run
from tests.support.deployment.own_machine import PLAIN, SLOW, ClientMachine, wait_until
from tests.support.federations.arithmetic import file_of
from tests.support.federations.federation import TIME_LIMIT, Federation
from tests.support.neural.task_file import task, write_data, write_task
from tests.support.patience import WAIT_TIMEOUT
from tests.support.servers.emulators import running
from tests.support.settings import client_settings, federation_settings
from tests.support.stores.buckets import contents

PAUSED = 75  # the exit status when training has paused
# The exit status after a signal is 128 plus the signal's number.
INTERRUPTED = 130
TERMINATED = 143
SLEEPING = """
    import sys, time

    def loss(output, target):
        print("the task sleeps", file=sys.stderr, flush=True)
        for _ in range(6000):  # Python can miss a signal that comes just before a sleep, until that sleep ends
            time.sleep(0.1)
"""
PRIVATE = federation_settings(
    ["alder"],
    rounds=2,
    quorum=1,
    inboxes=False,
    privacy={
        "mechanism": "ornstein-uhlenbeck",
        "unit": "example",
        "adjacency": "add-or-remove",
        "epsilon": 4.0,
        "delta": 1e-5,
        "clip_norm": 1.0,
    },
)


def wait_for_log(process: subprocess.Popen[str], words: str) -> None:
    """Read the process's stderr until a line contains `words`."""
    assert process.stderr is not None
    for line in process.stderr:
        if words in line:
            return
    raise AssertionError(f"the process never logged {words!r}")


def models_in_one_process(folder: Path, settings: FederationSettings) -> list[bytes]:
    """Return all models of a run that nothing interrupts, in memory."""
    parent = MemoryStore(lambda: 0.0)
    client_config = client_settings("alder", settings).model_copy(update={"data": "own.npz"})
    learn = LocalTraining(client_config, folder, no_noise, no_noise)
    state = MemoryStore(lambda: 0.0)
    client = Client(
        client_config,
        open_parent=lambda _: parent,
        inbox=None,
        state=state,
        learn=learn,
        normals=no_noise,
        time_limit=0,
        pace=Pace(lambda: 0.0),
    )
    parent_rounds.start(parent, settings, initial_model(task(folder, SLOW), settings))
    for _ in range(settings.rounds):
        client_rounds.sweep(client)
        parent_rounds.sweep(Parent(parent, lambda _: parent, time_limit=0), "timer")
    return [parent.read(info.key) for info in parent.list(keys.models("orchard"))]


def no_noise(count: int) -> object:
    raise AssertionError(f"{count} draws of noise in a training without privacy")


@pytest.fixture
def bucket() -> Iterator[str]:
    """The URL of a bucket in S3."""
    with running("s3") as url:
        boto3.client("s3").create_bucket(Bucket=url.removeprefix("s3://"))
        yield url


@pytest.mark.slow
def test_killed_client_resumes_from_s3(tmp_path: Path, bucket: str):
    machine = ClientMachine(tmp_path, PLAIN, state=f"{bucket}/state", data=f"{bucket}/data/own.npz")
    open_store(bucket).create("data/own.npz", (tmp_path / "own.npz").read_bytes())
    expected = models_in_one_process(tmp_path, PLAIN)
    (tmp_path / "own.npz").unlink()
    machine.start()
    state: Store = open_store(machine.state)

    def has_checkpoint() -> bool:
        return any(state.list(keys.checkpoints("orchard", 0)))

    with machine.running("--every", "1", seconds_a_step=0.1) as process:
        wait_until(has_checkpoint, process)
        process.kill()  # as a power cut does
        assert process.wait(WAIT_TIMEOUT) == -signal.SIGKILL
    assert not any(state.list(keys.releases("orchard")))
    with machine.running("--every", "1") as process:
        wait_until(machine.sweep_parent, process)
        _, log = process.communicate(timeout=WAIT_TIMEOUT)
        assert process.returncode == 0, log
    assert re.search(r"round 1 of orchard resumes from checkpoint \d", log)
    assert "orchard: finished after 2 rounds" in log
    assert machine.models() == expected


@pytest.mark.lengthy
def test_client_logs_progress_and_cost_then_exits(tmp_path: Path):
    machine = ClientMachine(tmp_path, PRIVATE)
    subprocess.run([sys.executable, "-m", "fedbucket", "privacy", "open", str(machine.toml)], check=True)
    with machine.running("--every", "1") as process:
        wait_for_log(process, "orchard: waiting for the first model in file://")
        machine.start()
        wait_until(machine.sweep_parent, process)
        _, log = process.communicate(timeout=WAIT_TIMEOUT)
        assert process.returncode == 0, log
    cost = r"ε = [\d.]+ of 4 is spent on 'data' \(unit: one example, add-or-remove; δ = 1e-05\)"
    for expected in (
        r"orchard: round 1/2: training",
        rf"orchard: round 1/2: update uploaded; {cost}",
        rf"orchard: round 2/2: update uploaded; {cost}",
        r"orchard: finished after 2 rounds",
        r"orchard, model 2:\n\nAccuracy +Federated +Local-only +Majority class\nOn your 5 held-out rows ",
    ):
        assert re.search(expected, log), log


def barely_changed(model: bytes) -> bytes:
    """Return a model that differs in the last bit of its last weight."""
    changed = bytearray(model)
    changed[-4] ^= 1  # the file ends with a little-endian float32, whose first byte is the least significant
    return bytes(changed)


@pytest.mark.lengthy
def test_evaluate_scores_the_model_and_sends_nothing(tmp_path: Path):
    machine = ClientMachine(tmp_path, PLAIN)
    command = ["client", "evaluate", str(machine.toml)]
    evaluated = CliRunner().invoke(main, command)
    assert "orchard/public/federation.json" in evaluated.output  # there is nothing to measure yet
    machine.start()
    assert "nothing was learned" in CliRunner().invoke(main, command).output
    first = layout.load(machine.models()[0])
    # As after a void round, model 1 has the weights of model 0, although its file has different bytes.
    machine.parent.create(str(keys.Model("orchard", 1)), file_of(first, {}, sorted(first, reverse=True)))
    assert "nothing was learned" in CliRunner().invoke(main, command).output
    machine.parent.create(str(keys.Model("orchard", 2)), barely_changed(machine.models()[0]))
    before = contents(machine.parent)
    evaluated = CliRunner().invoke(main, [*command, "--json"])
    evaluation = json.loads(evaluated.output)
    assert evaluation["round"] == 2
    assert evaluation["federated"]["rows"] == 5  # the held-out rows that `write_data` writes by default
    assert evaluation["constant"]["answer"] == "majority class"
    # The federated model is untrained, so the local-only model must be at least as good.
    assert evaluation["alone"]["metrics"]["accuracy"] >= evaluation["federated"]["metrics"]["accuracy"]
    assert contents(machine.parent) == before
    assert not (tmp_path / "state").exists()


@pytest.mark.lengthy
def test_local_baseline_ignores_a_tiny_learning_rate(tmp_path: Path):
    slow = PLAIN.model_copy(update={"train": PLAIN.train.model_copy(update={"learning_rate": 1e-9, "momentum": 0.0})})
    machine = ClientMachine(tmp_path, slow)
    machine.start()
    machine.parent.create(str(keys.Model("orchard", 1)), barely_changed(machine.models()[0]))
    evaluation = json.loads(CliRunner().invoke(main, ["client", "evaluate", str(machine.toml), "--json"]).output)
    assert evaluation["alone"]["metrics"]["accuracy"] > evaluation["federated"]["metrics"]["accuracy"]


def test_evaluate_needs_held_out_rows(tmp_path: Path):
    machine = ClientMachine(tmp_path, PLAIN)
    machine.start()
    machine.parent.create(str(keys.Model("orchard", 1)), barely_changed(machine.models()[0]))
    write_data(tmp_path / "own.npz", validation=0)
    result = CliRunner().invoke(main, ["client", "evaluate", str(machine.toml)])
    assert result.exit_code == 1
    assert "held-out rows, which the evaluation needs" in result.output


@pytest.mark.lengthy
def test_once_skips_a_round_in_progress(tmp_path: Path):
    machine = ClientMachine(tmp_path, PLAIN)
    machine.toml.write_text(machine.toml.read_text().replace("time_limit = 1", "time_limit = 1000"))
    machine.start()
    # This marker makes it look as if another process had just started to train round 0.
    open_state(machine.state).create(str(keys.Attempt("orchard", 0, 0)), b"{}")
    status, log = machine.run("--once")
    assert status == 0, log
    assert not exists(machine.parent, str(keys.Answer("orchard", "alder", 0))), log
    assert "round 1: started or saved less than 1000 s (time_limit) ago: skipped" in log
    # A round that no other process has started is trained.
    federation = Federation(federation_settings()).start()
    assert Participation(federation.client("birch"), alone=False).poll()
    assert federation.learners["birch"].calls == [0]


def test_once_exit_status_reflects_the_last_answer():
    """The status is 0 for success, 4 for a rejected update, 75 for paused training, and 1 for a failure."""
    federation = Federation(federation_settings()).start()
    assert Participation(federation.client("birch"), alone=True).once() == 0
    federation.overrides[("birch", 1)] = lambda: federation.upload("birch", 1, b"garbage")
    federation.deliver_until(keys.Ticket("orchard", 2))
    assert federation.tickets("birch")[-1].last == "rejected: not-safetensors"
    assert Participation(federation.client("birch"), alone=True).once() == 4
    assert Participation(replace(federation.client("alder"), learn=paused), alone=True).once() == PAUSED
    assert Participation(replace(federation.client("alder"), learn=broken), alone=True).once() == 1


def test_evaluation_runs_after_all_federations_end():
    federation = Federation(federation_settings()).run()
    measured = list[str]()

    def evaluate(name: str) -> str:
        measured.append(name)
        return "an evaluation"

    participation = Participation(federation.client("birch"), alone=True, at_end=evaluate)
    assert participation.poll()
    assert measured == []
    assert participation.run_until_done(poll_seconds=0)
    assert measured == ["orchard"]


def paused(_: object) -> Learned:
    raise TrainingPaused("it is saved")


def broken(_: object) -> Learned:
    raise TaskError("the disk is full")


def test_duplicate_client_processes_are_logged(caplog: pytest.LogCaptureFixture):
    caplog.set_level("INFO", "fedbucket")
    federation = Federation(federation_settings(inboxes=False)).start()
    client = federation.client("birch")

    def meanwhile(assignment: Assignment, /) -> Learned:
        # While this process trains, a second process with the same private state answers the round.
        assert Participation(client, alone=True).poll()
        return federation.learners["birch"](assignment)

    participation = Participation(replace(client, learn=meanwhile), alone=True)
    assert participation.poll()
    assert "another process of birch answered first, and its answer is kept" in caplog.text
    assert "another machine" not in caplog.text
    elsewhere = Participation(replace(client, state=MemoryStore(federation.clock)), alone=True)
    for _ in range(2):
        assert elsewhere.poll()
    warning = "round 1 was already answered, but not from the private state in memory://: another machine"
    assert caplog.text.count(warning) == 1


def test_only_task_errors_delay_the_retry():
    federation = Federation(federation_settings()).start()
    failure: Exception | None = TaskError("the disk is full")
    attempts = []

    def learn(*_: object) -> Learned:
        attempts.append(federation.clock.now)
        if failure is not None:
            raise failure
        return Learned({})

    participation = Participation(replace(federation.client("birch"), learn=learn), alone=True)
    successes = []
    for _ in range(4):
        successes.append(participation.poll())
        federation.clock.advance(TIME_LIMIT * 0.4)
    # After a failure, polls skip the round without an error until TIME_LIMIT has passed, so the fourth poll retries.
    assert successes == [False, True, True, False]
    assert len(attempts) == 2
    # After a store error, the very next poll retries.
    failure = StoreUnavailable("no answer")
    participation = Participation(replace(federation.client("birch"), learn=learn), alone=True)
    assert not participation.poll()
    failure = None
    assert participation.poll()
    assert len(attempts) == 4
    assert exists(federation.parent_bucket, str(keys.Answer("orchard", "birch", 0)))


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("number", "status", "at"),
    [
        (signal.SIGTERM, TERMINATED, "waiting for the first model"),
        (signal.SIGINT, INTERRUPTED, "waiting for the first model"),
        (signal.SIGTERM, TERMINATED, "training"),
    ],
)
def test_signal_ends_the_client_cleanly(tmp_path: Path, number: signal.Signals, status: int, at: str):
    machine = ClientMachine(tmp_path, PLAIN)
    if at == "training":
        machine.start()
        write_task(tmp_path, SLEEPING)
    with machine.running() as process:
        wait_for_log(process, at)
        if at == "training":
            wait_for_log(process, "the task sleeps")
        process.send_signal(number)
        _, log = process.communicate(timeout=WAIT_TIMEOUT)
    assert process.returncode == status
    assert re.search("(interrupted|terminated); .*command", log)
    assert "Traceback" not in log


def test_a_sigterm_is_not_lost_in_a_write_to_the_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    class Terminating(io.RawIOBase):
        def writable(self):
            return True

        def write(self, data):
            signal.raise_signal(signal.SIGTERM)
            return len(data)

    def log_a_line(*_):
        raw = Terminating()
        stream = io.TextIOWrapper(io.BufferedWriter(raw))
        try:
            with redirect_stderr(stream), suppress(Exception):  # as a logger does
                print("a line", file=stream, flush=True)
        finally:
            raw.write = lambda data: len(data)  # closing the stream must not raise the signal again
        return 0

    monkeypatch.setattr(client_run, "_participate", log_a_line)
    before = signal.getsignal(signal.SIGTERM)
    try:
        result = CliRunner().invoke(client_run.command, [str(ClientMachine(tmp_path, PLAIN).toml)])
        assert result.exit_code == TERMINATED
    finally:
        signal.signal(signal.SIGTERM, before)


@pytest.mark.slow
def test_interrupted_executions_give_the_same_model(tmp_path: Path):
    """As in a cloud job, each execution is a separate process that SIGTERM ends, and the next one starts at once."""
    machine = ClientMachine(tmp_path, PLAIN)
    machine.toml.write_text(machine.toml.read_text().replace("time_limit = 1", "time_limit = 600"))
    expected = models_in_one_process(tmp_path, PLAIN)
    machine.start()
    for execution in range(3):
        with machine.running("--once", seconds_a_step=0.1) as process:
            wait_for_log(process, "training" if execution == 0 else "resumes from checkpoint")
            process.send_signal(signal.SIGTERM)
            _, log = process.communicate(timeout=WAIT_TIMEOUT)
        assert process.returncode == PAUSED, log
        assert "a task's own train() will restart" in log
        state = open_store(machine.state)
        checkpoints = list(state.list(keys.checkpoints("orchard", 0)))
        assert len(checkpoints) == execution + 1
    status, log = machine.run("--once")
    assert status == 0, log
    assert "update uploaded" in log
    machine.sweep_parent()
    assert machine.models() == expected[:2]


@pytest.mark.lengthy
def test_concurrent_execution_skips_the_round(tmp_path: Path):
    machine = ClientMachine(tmp_path, PLAIN)
    machine.toml.write_text(machine.toml.read_text().replace("time_limit = 1", "time_limit = 600"))
    machine.start()

    def has_started_training() -> bool:
        state = open_store(machine.state)
        return any(state.list(keys.attempts("orchard", 0)))

    with machine.running("--once", seconds_a_step=1) as process:
        wait_until(has_started_training, process)
        status, log = machine.run("--once")
        assert status == 0, log
        assert "skipped, as it may still be running" in log


@pytest.mark.lengthy
def test_mismatched_digest_is_refused_once(tmp_path: Path):
    machine = ClientMachine(tmp_path, PLAIN)
    machine.write({"data": "own.npz"}, sha256="0" * 64)
    machine.start()
    status, log = machine.run("--every", "1")
    assert status == 1
    assert log.count("alder does not agree to orchard; nothing was sent") == 1
    assert f"the settings have {PLAIN.sha256}" in log
    assert not any(open_store(machine.state).list(""))


@pytest.mark.lengthy
def test_missing_ledger_is_reported_at_startup(tmp_path: Path):
    status, log = ClientMachine(tmp_path, PRIVATE).run()
    assert status == 1
    assert "data set 'data' has no privacy ledger" in log
    assert "`fedbucket privacy open`" in log


@pytest.mark.lengthy
def test_invalid_device_is_reported_at_startup(tmp_path: Path):
    status, log = ClientMachine(tmp_path, PLAIN, device="gpu").run()
    assert status == 1
    assert 'device: expected "cpu", "cuda"' in log
    assert "Traceback" not in log


def test_another_machine_is_reported_after_an_own_answer(caplog: pytest.LogCaptureFixture):
    federation = Federation(federation_settings(inboxes=False)).start()
    client = federation.client("birch")
    participation = Participation(client, alone=True)
    assert participation.poll()  # answers round 0
    assert participation.poll()  # is idle, and finds that the answer is its own
    for other in ("alder", "cedar"):
        federation.sweep_client(other)
    federation.sweep_parent()
    federation.upload("birch", 1, b"from another machine")
    assert participation.poll()
    assert "round 2 was already answered" in caplog.text


def test_another_machine_is_reported_after_waiting_for_the_first_model(caplog: pytest.LogCaptureFixture):
    federation = Federation(federation_settings(inboxes=False))
    client = federation.client("birch")
    elsewhere = Participation(replace(client, state=MemoryStore(federation.clock)), alone=True)
    assert elsewhere.poll()
    federation.start()
    assert Participation(client, alone=True).poll()
    assert elsewhere.poll()
    assert "another machine" in caplog.text
