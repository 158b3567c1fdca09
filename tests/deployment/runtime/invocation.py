"""Invoke a client's function once: `python -m tests.deployment.runtime.invocation client.toml`."""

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

PAUSED = 75  # its exit status if it is to be invoked again

if __name__ == "__main__":
    # A warm start: on a busy machine five seconds do not suffice to load torch, and what a first step loads besides.
    torch.optim.SGD([torch.zeros(1, requires_grad=True)], 0.1).step()
    toml = Path(sys.argv[1])
    with tempfile.TemporaryDirectory() as data:
        own = deployed(read_client(toml), toml.parent, Path(data), str(toml))
        try:
            rounds.handle(own, ObjectCreated("inbox", str(keys.Ticket("orchard", 0)), "an event"))
        except TrainingPaused as paused:
            print(paused)
            raise SystemExit(PAUSED) from None
