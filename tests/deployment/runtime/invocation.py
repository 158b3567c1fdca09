"""Invoke a client's function once, for test_time_limit.py.

Usage: `python -m tests.deployment.runtime.invocation client.toml`
"""

import sys
import tempfile
from pathlib import Path

import torch

from fedbucket.client import rounds
from fedbucket.deployment.runtime.client_side import deployed
from fedbucket.protocol import keys
from fedbucket.protocol.errors import TrainingPaused
from fedbucket.protocol.settings import read_client
from fedbucket.protocol.triggers.events import ObjectCreated

PAUSED = 75  # the exit status that asks for another invocation

if __name__ == "__main__":
    # Warm up first: on a busy machine, loading torch and its optimizers can take more than the test's 5 s limit.
    torch.optim.SGD([torch.zeros(1, requires_grad=True)], 0.1).step()
    toml = Path(sys.argv[1])
    with tempfile.TemporaryDirectory() as data:
        client = deployed(read_client(toml), toml.parent, Path(data), str(toml))
        try:
            rounds.handle(client, ObjectCreated("inbox", str(keys.Ticket("orchard", 0)), "an event"))
        except TrainingPaused as paused:
            print(paused)
            raise SystemExit(PAUSED) from None
