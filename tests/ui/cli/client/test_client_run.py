"""`fedbucket client run`, as real processes: taking part from a machine of one's own."""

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
from fedbucket.learners.neural.first_model import initial_model
from fedbucket.learners.neural.local_training import LocalTraining
from fedbucket.protocol import keys
from fedbucket.protocol.errors import StoreUnavailable, TaskError, TrainingPaused
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.stores import Store, exists, open_store
from fedbucket.protocol.stores.memory import MemoryStore
from fedbucket.protocol.weights import layout
from fedbucket.ui.cli import main
from fedbucket.ui.cli.client import client_run
from tests.support.deployment.own_machine import PLAIN, SLOW, Own, await_that
from tests.support.federations.arithmetic import file_of
from tests.support.federations.federation import TIME_LIMIT, Federation
from tests.support.neural.task_file import task, write_data, write_task
from tests.support.patience import PATIENCE
from tests.support.servers.emulators import running
from tests.support.settings import client_settings, federation_settings
from tests.support.stores.buckets import contents

SLEEPING = """
    import sys, time

    def loss(output, target):
        print("the task sleeps", file=sys.stderr, flush=True)
        time.sleep(600)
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


def said_until(process: subprocess.Popen[str], words: str) -> None:
    """Wait until the process says something with `words` in it."""
    assert process.stderr is not None
    for line in process.stderr:
        if words in line:
            return
    raise AssertionError(f"it never said {words!r}")


def models_in_one_process(folder: Path, settings: FederationSettings) -> list[bytes]:
    """Return all models of a run that nothing interrupts, in memory."""
    parent = MemoryStore(lambda: 0.0)
    own = client_settings("alder", settings).model_copy(update={"data": "own.npz"})
    learn = LocalTraining(own, folder, no_noise, no_noise)
    state = MemoryStore(lambda: 0.0)
    client = Client(own, lambda _: parent, None, state, learn, no_noise, time_limit=0, pace=Pace(lambda: 0.0))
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
def test_with_state_and_data_in_s3_a_killed_process_goes_on_to_the_same_models(tmp_path: Path, bucket: str):
    own = Own(tmp_path, PLAIN, state=f"{bucket}/state", data=f"{bucket}/data/own.npz")
    open_store(bucket).create("data/own.npz", (tmp_path / "own.npz").read_bytes())
    expected = models_in_one_process(tmp_path, PLAIN)
    (tmp_path / "own.npz").unlink()
    own.start()
    state: Store = open_store(own.state)
    with own.running("--every", "1", seconds_a_step=0.1) as process:
        await_that(lambda: any(state.list(keys.checkpoints("orchard", 0))), process)
        process.kill()  # as a power cut does
        assert process.wait(PATIENCE) == -signal.SIGKILL
    assert not any(state.list(keys.releases("orchard")))
    with own.running("--every", "1") as process:
        await_that(own.sweep_parent, process)
        said = process.communicate(timeout=PATIENCE)[1]
        assert process.returncode == 0, said
    assert re.search(r"round 0 of orchard resumes from checkpoint \d", said)
    assert "orchard: finished after 2 rounds" in said
    assert own.models() == expected


@pytest.mark.lengthy
def test_it_waits_says_what_it_did_and_what_it_cost_and_ends_by_itself(tmp_path: Path):
    own = Own(tmp_path, PRIVATE)
    subprocess.run([sys.executable, "-m", "fedbucket", "privacy", "open", str(own.toml)], check=True)
    with own.running("--every", "1") as process:
        said_until(process, "orchard: waiting for the first model in file://")
        own.start()
        await_that(own.sweep_parent, process)
        said = process.communicate(timeout=PATIENCE)[1]
        assert process.returncode == 0, said
    cost = r"ε = [\d.]+ of 4 is spent on 'data' \(unit: one example, add-or-remove; δ = 1e-05\)"
    for expected in (
        r"orchard: round 1/2: training",
        rf"orchard: round 1/2: update uploaded; {cost}",
        rf"orchard: round 2/2: update uploaded; {cost}",
        r"orchard: finished after 2 rounds",
        r"orchard, model 2:\n\n  on 5 held-out rows  accuracy +federated gains\n  federated ",
    ):
        assert re.search(expected, said), said


def barely_changed(model: bytes) -> bytes:
    """Return a model that differs in the last bit of its last weight."""
    return model[:-4] + bytes([model[-4] ^ 1]) + model[-3:]


def test_each_client_measures_what_the_model_is_worth_to_it_and_sends_nothing(tmp_path: Path):
    own = Own(tmp_path, PLAIN)
    command = ["client", "evaluate", str(own.toml)]
    evaluated = CliRunner().invoke(main, command)
    assert "orchard/public/federation.json" in evaluated.output  # there is nothing to measure yet
    own.start()
    assert "nothing was learned" in CliRunner().invoke(main, command).output
    first = layout.load(own.models()[0])
    own.parent.create(str(keys.Model("orchard", 1)), file_of(first, {}, sorted(first, reverse=True)))  # of a void round
    assert "nothing was learned" in CliRunner().invoke(main, command).output
    own.parent.create(str(keys.Model("orchard", 2)), barely_changed(own.models()[0]))
    before = contents(own.parent)
    evaluated = CliRunner().invoke(main, [*command, "--json"])
    found = json.loads(evaluated.output)
    assert found["round"] == 2
    assert found["federated"]["rows"] == 5
    assert found["constant"]["answer"] == "majority class"
    assert found["alone"]["metrics"]["accuracy"] >= found["federated"]["metrics"]["accuracy"]  # an untrained model's
    assert contents(own.parent) == before
    assert not (tmp_path / "state").exists()


def test_a_clients_own_model_is_trained_however_slowly_the_federation_trains(tmp_path: Path):
    slow = PLAIN.model_copy(update={"train": PLAIN.train.model_copy(update={"learning_rate": 1e-9, "momentum": 0.0})})
    own = Own(tmp_path, slow)
    own.start()
    own.parent.create(str(keys.Model("orchard", 1)), barely_changed(own.models()[0]))
    found = json.loads(CliRunner().invoke(main, ["client", "evaluate", str(own.toml), "--json"]).output)
    assert found["alone"]["metrics"]["accuracy"] > found["federated"]["metrics"]["accuracy"]


def test_a_client_that_holds_no_rows_back_is_told_so(tmp_path: Path):
    own = Own(tmp_path, PLAIN)
    own.start()
    own.parent.create(str(keys.Model("orchard", 1)), barely_changed(own.models()[0]))
    write_data(tmp_path / "own.npz", validation=0)
    said = CliRunner().invoke(main, ["client", "evaluate", str(own.toml)])
    assert said.exit_code == 1
    assert "held-out rows, which the evaluation needs" in said.output


def test_once_looks_once_and_leaves_alone_what_another_process_is_at(tmp_path: Path):
    own = Own(tmp_path, PLAIN)
    own.toml.write_text(own.toml.read_text().replace("time_limit = 1", "time_limit = 1000"))
    own.start()
    open_state(own.state).create(str(keys.Attempt("orchard", 0, 0)), b"{}")
    status, said = own.run("--once")
    assert (status, exists(own.parent, str(keys.Answer("orchard", "alder", 0)))) == (0, False), said
    assert "round 0: started or saved less than 1000 s (time_limit) ago: skipped" in said
    federation = Federation(federation_settings()).start()
    assert Participation(federation.client("birch"), alone=False).poll()
    assert federation.learners["birch"].calls == [0]


def test_once_exits_by_how_the_clients_own_last_answer_came_out():
    federation = Federation(federation_settings()).start()
    assert Participation(federation.client("birch"), alone=True).once() == 0
    federation.instead[("birch", 1)] = lambda: federation.upload("birch", 1, b"garbage")
    federation.deliver_until(keys.Ticket("orchard", 2))
    assert federation.tickets("birch")[-1].last == "rejected: not-safetensors"
    assert Participation(federation.client("birch"), alone=True).once() == 4
    assert Participation(replace(federation.client("alder"), learn=paused), alone=True).once() == 75
    assert Participation(replace(federation.client("alder"), learn=broken), alone=True).once() == 1


def test_what_a_model_is_worth_is_measured_once_no_federation_waits_any_more():
    federation = Federation(federation_settings()).run()
    measured = list[str]()
    part = Participation(federation.client("birch"), alone=True, at_end=lambda name: f"{measured.append(name)}")
    assert part.poll()
    assert measured == []
    assert part.run_until_done(0)
    assert measured == ["orchard"]


def paused(_: object) -> Learned:
    raise TrainingPaused("it is saved")


def broken(_: object) -> Learned:
    raise TaskError("the disk is full")


def test_two_machines_of_one_client_are_told_of_each_other(caplog: pytest.LogCaptureFixture):
    caplog.set_level("INFO", "fedbucket")
    federation = Federation(federation_settings(inboxes=False)).start()
    one = federation.client("birch")

    def meanwhile(assignment: Assignment, /) -> Learned:
        assert Participation(one, alone=True).poll()
        return federation.learners["birch"](assignment)

    part = Participation(replace(one, learn=meanwhile), alone=True)
    assert part.poll()
    assert "another process of birch answered first, and its answer is kept" in caplog.text
    assert "another machine" not in caplog.text
    elsewhere = Participation(replace(one, state=MemoryStore(federation.clock)), alone=True)
    for _ in range(2):
        assert elsewhere.poll()
    assert (
        caplog.text.count("round 0 was already answered, but not from the private state in memory://: another machine")
        == 1
    )


def test_a_task_that_fails_is_tried_again_only_after_the_time_limit_and_a_store_at_once():
    federation = Federation(federation_settings()).start()
    failure: list[Exception] = [TaskError("the disk is full")]
    tried = []

    def learn(*_: object) -> Learned:
        tried.append(federation.clock.now)
        if failure:
            raise failure[0]
        return Learned({})

    part = Participation(replace(federation.client("birch"), learn=learn), alone=True)
    well = []
    for _ in range(4):
        well.append(part.poll())
        federation.clock.advance(TIME_LIMIT * 0.4)
    assert well == [False, True, True, False]
    assert len(tried) == 2
    failure[0] = StoreUnavailable("no answer")
    part = Participation(replace(federation.client("birch"), learn=learn), alone=True)
    assert not part.poll()
    failure.clear()
    assert part.poll()
    assert len(tried) == 4
    assert exists(federation.parent_bucket, str(keys.Answer("orchard", "birch", 0)))


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("number", "status", "at"),
    [
        (signal.SIGTERM, 143, "waiting for the first model"),
        (signal.SIGINT, 130, "waiting for the first model"),
        (signal.SIGTERM, 143, "training"),
    ],
)
def test_a_process_that_is_told_to_end_ends_cleanly(tmp_path: Path, number: signal.Signals, status: int, at: str):
    own = Own(tmp_path, PLAIN)
    if at == "training":
        own.start()
        write_task(tmp_path, SLEEPING)
    with own.running() as process:
        said_until(process, at)
        if at == "training":
            said_until(process, "the task sleeps")
        process.send_signal(number)
        said = process.communicate(timeout=PATIENCE)[1]
    assert process.returncode == status
    assert re.search("(interrupted|terminated); .*command", said)
    assert "Traceback" not in said


def test_a_sigterm_is_not_lost_in_a_write_to_the_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    class Terminating(io.RawIOBase):
        def writable(self):
            return True

        def write(self, data):
            signal.raise_signal(signal.SIGTERM)
            return len(data)

    def log_a_line(*_):
        stream = io.TextIOWrapper(io.BufferedWriter(raw := Terminating()))
        try:
            with redirect_stderr(stream), suppress(Exception):  # as a logger does
                print("a line", file=stream, flush=True)
        finally:
            raw.write = len
        return 0

    monkeypatch.setattr(client_run, "_participate", log_a_line)
    before = signal.getsignal(signal.SIGTERM)
    try:
        assert CliRunner().invoke(client_run.command, [str(Own(tmp_path, PLAIN).toml)]).exit_code == 143
    finally:
        signal.signal(signal.SIGTERM, before)


@pytest.mark.lengthy
def test_executions_that_are_told_to_end_go_on_at_once_to_the_bytes_of_one_left_alone(tmp_path: Path):
    """As a cloud's job does it: each is a process of its own, ended by SIGTERM, and the next one does not wait."""
    own = Own(tmp_path, PLAIN)
    own.toml.write_text(own.toml.read_text().replace("time_limit = 1", "time_limit = 600"))
    expected = models_in_one_process(tmp_path, PLAIN)
    own.start()
    for execution in range(3):
        with own.running("--once", seconds_a_step=0.1) as process:
            said_until(process, "resumes from checkpoint" if execution else "training")
            process.send_signal(signal.SIGTERM)
            said = process.communicate(timeout=PATIENCE)[1]
        assert process.returncode == 75, said
        assert "a task's own train() will restart" in said
        assert len(list(open_store(own.state).list(keys.checkpoints("orchard", 0)))) == execution + 1
    status, said = own.run("--once")
    assert (status, "update uploaded" in said) == (0, True), said
    own.sweep_parent()
    assert own.models() == expected[:2]


@pytest.mark.lengthy
def test_an_execution_leaves_alone_what_another_one_is_at(tmp_path: Path):
    own = Own(tmp_path, PLAIN)
    own.toml.write_text(own.toml.read_text().replace("time_limit = 1", "time_limit = 600"))
    own.start()
    with own.running("--once", seconds_a_step=1) as process:
        await_that(lambda: any(open_store(own.state).list(keys.attempts("orchard", 0))), process)
        status, said = own.run("--once")
        assert (status, "skipped, as it may still be running" in said) == (0, True), said


def test_a_federation_that_was_not_agreed_to_is_refused_once_with_what_to_do(tmp_path: Path):
    own = Own(tmp_path, PLAIN)
    own.write({"data": "own.npz"}, sha256="0" * 64)
    own.start()
    status, said = own.run("--every", "1")
    assert status == 1
    assert said.count("alder does not agree to orchard; nothing was sent") == 1
    assert f"the settings have {PLAIN.sha256}" in said
    assert not any(open_store(own.state).list(""))


def test_without_an_account_it_says_how_to_open_one_before_any_round_is_open(tmp_path: Path):
    status, said = Own(tmp_path, PRIVATE).run()
    assert status == 1
    assert "data set 'data' has no privacy ledger" in said
    assert "`fedbucket privacy open`" in said


def test_a_device_that_there_is_not_is_told_at_the_start(tmp_path: Path):
    status, said = Own(tmp_path, PLAIN, device="gpu").run()
    assert status == 1
    assert 'device: expected "cpu", "cuda"' in said
    assert "Traceback" not in said
