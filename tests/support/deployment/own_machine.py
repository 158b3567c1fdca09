"""A client that runs as a process on its own machine."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.aggregator.rounds import Parent
from fedbucket.networks.pytorch.model_weights.first_model import initial_model
from fedbucket.protocol import keys
from fedbucket.protocol.settings import FederationSettings, NoPrivacy
from fedbucket.protocol.stores import exists, open_store
from tests.support.neural.task_file import task, write_data, write_task
from tests.support.patience import WAIT_TIMEOUT
from tests.support.settings import federation_settings

STEPS = 20  # local epochs per round
# A task whose steps can be slowed down, so that a round lasts long enough to save checkpoints.
SLOW = """
    import os, time

    def loss(output, target):
        time.sleep(float(os.environ.get("SECONDS_A_STEP", "0")))
        return torch.nn.functional.cross_entropy(output, target)
"""
# A federation of one client, without differential privacy.
PLAIN = federation_settings(
    ["alder"], rounds=2, quorum=1, inboxes=False, train={"learning_rate": 0.1, "local_epochs": STEPS, "momentum": 0.9}
)


class ClientMachine:
    """One client's machine, and the parent bucket.

    Args:
        state: the URL of the client's private state. By default, it is a subfolder of `folder`.
        client: further top-level settings of client.toml.
    """

    def __init__(self, folder: Path, settings: FederationSettings, state: str | None = None, **client: str) -> None:
        self.folder = folder
        self.settings = settings
        self.parent = open_store((folder / "parent").as_uri())
        self.state = state or (folder / "state").as_uri()
        self.toml = folder / "client.toml"
        write_task(folder, SLOW)
        write_data(folder / "own.npz")
        self.write({"data": "own.npz", **client})

    def write(self, client: dict[str, str], sha256: str | None = None) -> None:
        """Write client.toml with the top-level settings in `client`. `sha256` overrides the pinned settings digest."""
        privacy = self.settings.privacy
        # Training saves a checkpoint every quarter of the time limit, which is in seconds.
        lines = ['id = "alder"', f'state = "{self.state}"', "time_limit = 1"]
        lines += [f'{name} = "{value}"' for name, value in client.items()]
        lines += ["[[agreement]]", 'federation = "orchard"', 'task = "task.py"', f'parent = "{self.parent.url}"']
        lines += [f'settings_sha256 = "{sha256 or self.settings.sha256}"', f'mechanisms = ["{privacy.mechanism}"]']
        if not isinstance(privacy, NoPrivacy):
            lines += [f"max_epsilon = {privacy.epsilon}", "[budget]", f'unit = "{privacy.unit}"']
            lines += [f'adjacency = "{privacy.adjacency}"', f"epsilon = {privacy.epsilon}", f"delta = {privacy.delta}"]
        self.toml.write_text("\n".join(lines))

    def start(self) -> None:
        parent_rounds.start(self.parent, self.settings, initial_model(task(self.folder, SLOW), self.settings))

    def sweep_parent(self) -> bool:
        """Let the parent's timer fire; return whether the run is over."""
        parent_rounds.sweep(Parent(self.parent, open_inbox=lambda _: self.parent, time_limit=0), "timer")
        return exists(self.parent, str(keys.Finished("orchard")))

    def models(self) -> list[bytes]:
        return [self.parent.read(info.key) for info in self.parent.list(keys.models("orchard"))]

    @contextmanager
    def running(self, *options: str, seconds_a_step: float = 0) -> Iterator[subprocess.Popen[str]]:
        command = [sys.executable, "-m", "fedbucket", "client", "run", str(self.toml), *options]
        environment = {**os.environ, "SECONDS_A_STEP": str(seconds_a_step), "PYTHONUNBUFFERED": "1"}
        # A script's background job ignores SIGINT, and its child processes would inherit that.
        restore_sigint: Callable[[], object] = partial(signal.signal, signal.SIGINT, signal.SIG_DFL)
        with subprocess.Popen(
            command, stderr=subprocess.PIPE, text=True, env=environment, preexec_fn=restore_sigint
        ) as process:
            try:
                yield process
            finally:
                process.kill()

    def run(self, *options: str) -> tuple[int, str]:
        """Run the client, and return its exit status and stderr."""
        with self.running(*options) as process:
            _, stderr = process.communicate(timeout=WAIT_TIMEOUT)
            return process.returncode, stderr


def wait_until(condition: Callable[[], bool], process: subprocess.Popen[str] | None = None) -> None:
    """Wait until the condition holds. Fail if `process` exits first."""
    deadline = time.monotonic() + WAIT_TIMEOUT
    while not condition():
        assert process is None or process.poll() is None, process.stderr.read()
        assert time.monotonic() < deadline
        time.sleep(0.2)
