"""`fedbucket run --simulate` on all cores: clients are trained in forks of the process."""

import os
import signal
import subprocess
import sys
import time
from functools import partial
from pathlib import Path

import pytest

from fedbucket.local.forked_clients import can_fork
from fedbucket.local.run import run_federation
from fedbucket.protocol import keys
from fedbucket.reports.runs.folder import read_folder
from tests.support.patience import WAIT_TIMEOUT
from tests.support.ui.command_line import ROUNDS, model_of, new_federation

# Runs the command line with three forks, even though the study is small and the machine may have only one core.
THREE_FORKS = """
from fedbucket.local import executor, simulator
simulator._MIN_FORK_SECONDS = 0
executor.cores = lambda: 3
from fedbucket.ui.cli import main
main()
"""
# A train() that uses torch's thread pool, which does not survive a fork.
MULTITHREADED_TRAIN = """
def train(model, source, round_):
    torch.set_num_threads(2)
    torch.ones(2**20).sin()
    torch.set_num_threads(1)
    next(model.parameters()).data += 0.1
"""
# Makes a fork exit when `forked_clients` next calls open(), which it does to send its result.
DIES_AS_IT_SENDS = "import os, sys; sys.modules['fedbucket.local.forked_clients'].open = lambda *_, **__: os._exit(1)"
INJECTED_LOSS = """

import multiprocessing, os, time

def loss(output, target):
    is_fork = multiprocessing.parent_process() is not None
    if is_fork and not Path({mark!r}).exists():
        Path({mark!r}).touch()
        {statement}
    return torch.nn.functional.cross_entropy(output, target)
"""


@pytest.fixture
def clinic(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A federation that was simulated by one process."""
    monkeypatch.setattr("fedbucket.local.simulator.can_fork", lambda _: False)
    settings = new_federation(tmp_path)
    run_federation(settings, tmp_path / "runs/clinic", simulate=True)
    return settings.parent


def start_simulation(clinic: Path) -> "subprocess.Popen[str]":
    """Start a simulation with three forks in runs/simulated."""
    command = [sys.executable, "-c", THREE_FORKS, "run", "clinic/federation.toml", "--simulate", "--no-baselines"]
    return subprocess.Popen(
        [*command, "--out", "runs/simulated"],
        cwd=clinic.parent,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
        preexec_fn=partial(signal.signal, signal.SIGINT, signal.SIG_DFL),  # a shell's background jobs ignore SIGINT
    )


def inject_into_forks(clinic: Path, mark: Path, statement: str) -> None:
    """Make the first training in a fork create the file `mark` and run a statement."""
    task = clinic / "task.py"
    task.write_text(task.read_text() + INJECTED_LOSS.format(mark=str(mark), statement=statement))


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize(
    "statement",
    [
        "pass",
        pytest.param("os._exit(1)", marks=pytest.mark.slow),
        DIES_AS_IT_SENDS,
        "multiprocessing.Process().start()",
    ],
    ids=["sound", "one dies", "one dies as it sends", "one starts a process"],
)
def test_forks_give_the_model_of_a_single_process(clinic: Path, tmp_path: Path, statement: str) -> None:
    mark = tmp_path / "trained"
    inject_into_forks(clinic, mark, statement)
    _, stderr = start_simulation(clinic).communicate(timeout=WAIT_TIMEOUT)
    assert mark.exists(), "no site was trained in a fork"
    assert model_of(tmp_path / "runs/simulated") == model_of(tmp_path / "runs/clinic"), stderr


@pytest.mark.lengthy
def test_simulation_keeps_only_the_latest_updates(
    clinic: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fedbucket.local.disk_limit._SIMULATION_LIMIT", 1)  # every run exceeds this disk limit
    run, _ = run_federation(clinic / "federation.toml", tmp_path / "runs/small", simulate=True)
    remaining_keys = {keys.parse(info.key) for info in run.parent.list(keys.all_updates("clinic"))}
    assert {key.round for key in remaining_keys if isinstance(key, keys.Answer)} == {ROUNDS - 1}
    assert model_of(tmp_path / "runs/small") == model_of(tmp_path / "runs/clinic")


@pytest.mark.lengthy
def test_interrupt_ends_all_forks(clinic: Path, tmp_path: Path) -> None:
    mark = tmp_path / "trains"
    inject_into_forks(clinic, mark, "time.sleep(600)")
    with start_simulation(clinic) as process:
        deadline = time.monotonic() + WAIT_TIMEOUT
        while not mark.exists() and time.monotonic() < deadline:
            time.sleep(0.01)
        os.killpg(process.pid, signal.SIGINT)  # like Ctrl-C in a terminal, this also reaches the forks
        _, stderr = process.communicate(timeout=WAIT_TIMEOUT)
    assert process.returncode == 128 + signal.SIGINT, stderr
    assert "Traceback" not in stderr
    with pytest.raises(ProcessLookupError):  # no process of the group is left
        os.killpg(process.pid, signal.SIGKILL)


@pytest.mark.lengthy
def test_no_fork_outlives_a_killed_process(clinic: Path, tmp_path: Path) -> None:
    # The main process has started a new session, so the session id is its process id.
    kill_main_process = (
        f"import os, signal, time; os.kill(os.getsid(0), signal.SIGKILL); time.sleep({2 * WAIT_TIMEOUT})"
    )
    inject_into_forks(clinic, tmp_path / "kills", kill_main_process)
    with start_simulation(clinic) as process:
        process.communicate(timeout=WAIT_TIMEOUT)  # returns when the last fork has closed its standard error
    assert process.returncode == -signal.SIGKILL


@pytest.mark.slow
@pytest.mark.lengthy
def test_multithreaded_task_hangs_no_fork(clinic: Path) -> None:
    with (clinic / "task.py").open("a") as task:
        task.write(MULTITHREADED_TRAIN)
    with start_simulation(clinic) as process:
        try:
            _, stderr = process.communicate(timeout=WAIT_TIMEOUT)
        finally:
            process.kill()
    assert process.returncode == 0, stderr


@pytest.mark.lengthy
def test_gpu_client_disables_forking(clinic: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("threading.active_count", lambda: 1)  # other threads would also rule out forking
    assert can_fork(read_folder(clinic / "federation.toml"))
    client = clinic / "clients/hospital-b.toml"
    client.write_text(f'device = "cuda"\n{client.read_text()}')
    assert not can_fork(read_folder(clinic / "federation.toml"))
