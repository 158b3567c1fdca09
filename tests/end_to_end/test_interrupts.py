"""Ctrl-C and SIGTERM end every waiting command while its store is silent, and the study then resumes."""

import os
import signal
import subprocess
import sys
from contextlib import contextmanager
from functools import partial
from threading import Event
from unittest.mock import Mock

import numpy as np
import pytest

import fedbucket
from fedbucket.aggregator import rounds
from fedbucket.client.attempts import attempting
from fedbucket.client.checkpoints import Checkpoint, Checkpoints, Pace
from fedbucket.protocol import keys
from fedbucket.protocol.errors import StoreUnavailable, TrainingPaused
from fedbucket.protocol.settings import read_federation
from fedbucket.protocol.stores import exists, open_store, retries
from fedbucket.protocol.stores.memory import MemoryStore
from fedbucket.protocol.stores.stalls import list_quick_requests
from tests.support.federations.connected import EXAMPLES, create, poll, run_successfully
from tests.support.patience import WAIT_TIMEOUT, until
from tests.support.stores.front import bucket_behind_proxy

pytestmark = pytest.mark.lengthy

LIMIT = retries.READ - 10  # seconds; a command that waits for even one attempt takes longer
NORTH = "loop/clients/north.toml"
SCRIPT = f"""
import fedbucket
with fedbucket.connect({NORTH!r}) as client:
    for round in client.rounds():
        round.submit(round.weights)
"""


class Study:
    """A started study on an emulated bucket, which can fall silent."""

    def __init__(self, folder, proxy):
        self.folder = folder
        self.proxy = proxy
        self.bucket = open_store(proxy.url)
        create(folder)
        digest = read_federation(folder / "loop/federation.toml").sha256
        for client in EXAMPLES:
            file = folder / f"loop/clients/{client}.toml"
            agreement = f'parent = "{proxy.url}"\nsettings_sha256 = "{digest}"\n'
            file.write_text(f'state = "{(folder / client).as_uri()}"\n{file.read_text()}{agreement}')
        run_successfully("start", folder / "loop/federation.toml", "--parent", proxy.url)

    def answer(self):
        for client in EXAMPLES:
            round_ = poll(fedbucket.connect(self.folder / f"loop/clients/{client}.toml", quiet=True))
            if round_:
                round_.submit(round_.weights)

    def sweep(self):
        rounds.sweep(rounds.Parent(self.bucket, open_store, time_limit=0), "timer")

    @contextmanager
    def silent_from(self, is_first):
        """Answer no request from the first for which `is_first` holds. Yield the event of that request."""
        is_silent = Event()
        has_ended = Event()

        def rule(request):
            if is_silent.is_set() or is_first(request):
                is_silent.set()
                has_ended.wait(WAIT_TIMEOUT)
                return 503, "Unavailable"
            return None

        self.proxy.rule = rule
        try:
            yield is_silent
        finally:
            self.proxy.rule = lambda _: None
            has_ended.set()

    def interrupt(self, arguments, is_first, number):
        """Run Python with these arguments, signal it once the store is silent, and return its exit status."""
        environment = os.environ | {"FEDBUCKET_CLIENT": (self.folder / NORTH).read_text()}
        # A script's background job ignores SIGINT, and its child processes would inherit that.
        restore_sigint = partial(signal.signal, signal.SIGINT, signal.SIG_DFL)
        command = [sys.executable, *arguments]
        with (
            self.silent_from(is_first) as is_silent,
            subprocess.Popen(command, cwd=self.folder, env=environment, preexec_fn=restore_sigint) as process,
        ):
            try:
                until(lambda: is_silent.is_set() or process.poll() is not None)
                assert is_silent.is_set()
                process.send_signal(number)
                return process.wait(LIMIT)
            finally:
                process.kill()

    def assert_resumes(self):
        self.answer()
        self.sweep()
        assert exists(self.bucket, str(keys.Model("loop", 1)))
        run_successfully("verify", "--parent", self.proxy.url, "--study", "loop")


@pytest.fixture
def study(tmp_path):
    with bucket_behind_proxy("s3") as proxy:
        yield Study(tmp_path, proxy)


def names(text):
    return lambda request: text in request.path


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, pytest.param(signal.SIGTERM, marks=pytest.mark.slow)])
def test_a_script_ends_during_parallel_reads(study, number):
    assert study.interrupt(["-c", SCRIPT], names("finished.json"), number) == -number
    study.assert_resumes()


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, pytest.param(signal.SIGINT, marks=pytest.mark.slow)])
def test_the_coordinator_ends_during_parallel_reads(study, number):
    def is_read_for_averaging(request):
        has_cohort = any(method == "PUT" and "cohort" in path for method, path in study.proxy.requests)
        return has_cohort and "/updates/" in request.path

    study.answer()
    arguments = ["-m", "fedbucket", "parent", "run", "--parent", study.proxy.url]
    assert study.interrupt(arguments, is_read_for_averaging, number) == 128 + number
    study.assert_resumes()


@pytest.mark.slow
def test_sigterm_is_not_deferred_while_the_store_is_silent(study):
    arguments = ["-m", "fedbucket", "client", "run", NORTH, "--once"]
    assert study.interrupt(arguments, names("finished.json"), signal.SIGTERM) == 143
    study.assert_resumes()


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.parametrize(
    "line",
    [
        f"client run {NORTH}",
        f"client run {NORTH} --once",
        "client job",
        f"client fetch {NORTH} --out model.safetensors",
        f"status {NORTH}",
        "watch --parent URL --study loop",
        "verify --parent URL --study loop",
        "stop --parent URL --study loop --yes",
    ],
)
def test_a_command_ends(study, line, number):
    arguments = ["-m", "fedbucket", *line.replace("URL", study.proxy.url).split()]
    status = study.interrupt(arguments, names("/loop/"), number)
    assert status == 128 + number
    study.assert_resumes()


def test_ctrl_c_does_not_wait_for_the_abort_of_an_upload(study, monkeypatch):
    monkeypatch.setattr("fedbucket.protocol.stores.cloud._ABORT_SECONDS", 0.1)

    study.proxy.requests.clear()

    def upload():
        with study.bucket.writer("large", 2**24):
            raise KeyboardInterrupt

    with study.silent_from(lambda request: request.method == "DELETE") as is_silent:
        with pytest.raises(KeyboardInterrupt):
            upload()
        assert is_silent.wait(WAIT_TIMEOUT)
        assert [method for method, _ in study.proxy.requests].count("DELETE") == 1  # no attempt has ended
    assert not exists(study.bucket, "large")


@pytest.mark.parametrize(("size", "is_quick"), [(10, True), (2 * retries.SMALL_BODY, False)])
def test_sigterm_lets_only_a_large_uploads_first_attempt_take_long(study, size, is_quick):
    are_quick = []

    def fail_once(_request):
        are_quick.append(bool(list_quick_requests()))
        return (503, "Unavailable") if len(are_quick) == 1 else None

    study.proxy.rule = fail_once
    study.bucket.create("checkpoint", bytes(size))
    assert are_quick == [is_quick, True]
    assert list_quick_requests() == []


def test_a_shutdown_saves_its_checkpoint_without_the_parent_bucket():
    state = MemoryStore(lambda: 0.0)
    pace = Pace(lambda: 0.0, is_shutting_down=lambda: True)
    is_open = Mock(side_effect=StoreUnavailable("silent"))
    checkpoints = Checkpoints(state, "loop", 0, dict, pace, started_at=0.0, is_open=is_open)
    with pytest.raises(TrainingPaused):
        checkpoints.step_done(lambda: Checkpoint({"w": np.ones(2, np.float32)}, {"step": 3}))
    assert checkpoints.latest().place == {"step": 3}


def test_ctrl_c_in_training_does_not_wait_for_a_markers_renewal():
    is_renewing = Event()
    release = Event()
    renewals = []

    def list_slowly(_prefix):
        is_renewing.set()
        renewals.append(release.wait(LIMIT))
        return []

    def train():
        with attempting(Mock(list=list_slowly), "loop", 0, time_limit=0.01):
            is_renewing.wait(WAIT_TIMEOUT)
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        train()
    assert renewals == []
    release.set()
