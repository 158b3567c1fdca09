"""An instrumented `fedbucket client job`, which test_job.py launches with torchrun.

Each rank appends these kinds of records to observed.jsonl:

- "sum": the relative difference between a gradient sum that the ranks shared and the same sum from one process.
- "span": the share of the slots in a span (a range of slots that one rank sums), and a draw from torch's generator.
- "listeners": the addresses on which the rank and torchrun listen.
- "bucket": the rank opened a file of the private state, the coordinator's bucket or the keys.
"""

import json
import os
import sys
from contextlib import suppress
from pathlib import Path

import torch

from fedbucket.client.checkpoints import NO_CHECKPOINTS
from fedbucket.deployment.runtime.sites import SiteUpdates
from fedbucket.networks.pytorch.distributed.rank_sums import DividedSums
from fedbucket.networks.pytorch.per_example.row_sums import RowSums
from fedbucket.ui.cli import main

RANK = int(os.environ["RANK"])
TCP_LISTEN = "0A"  # the state of a listening socket in /proc/net/tcp
# The original methods, which the `observe_*` functions wrap.
update = SiteUpdates.__call__
sum_over_ranks = DividedSums.__call__
sum_span = RowSums.sum_span
studies = []  # the names of the studies so far, the current one last; only rank 0 learns them


def record(kind, **fields):
    with Path("observed.jsonl").open("a") as file:
        file.write(json.dumps({"kind": kind, "rank": RANK, **fields}) + "\n")


def list_listeners(process):
    """Return the addresses on which a process listens, in the hexadecimal form of /proc."""
    sockets = set()
    for descriptor in Path(f"/proc/{process}/fd").glob("*"):
        with suppress(OSError):
            sockets.add(str(descriptor.readlink()))

    addresses = []
    for table in Path("/proc/net").glob("tcp*"):
        for line in table.read_text().splitlines()[1:]:
            _, local_address, _, state, _, _, _, _, _, inode, *_ = line.split()
            if state == TCP_LISTEN and f"socket:[{inode}]" in sockets:
                addresses.append(local_address.partition(":")[0])
    return addresses


def observe_update(self, assignment):
    studies.append(assignment.settings.name)
    record("listeners", own=list_listeners(os.getpid()), torchrun=list_listeners(os.getppid()))
    return update(self, assignment)


def observe_sum(self, sample, slots, saves):
    divided = sum_over_ranks(self, sample, slots, saves)
    undivided = self._local_sums(sample, slots, NO_CHECKPOINTS)
    actual = torch.cat([part.flatten() for part in divided.tensors.values()])
    expected = torch.cat([part.flatten() for part in undivided.tensors.values()])
    error = float((actual - expected).norm() / expected.norm())
    record("sum", study=studies[-1], error=error, non_finite=[divided.non_finite, undivided.non_finite])
    return divided


def observe_span(self, slots, all_slots):
    # `all_slots` is the number of slots in the whole sum. The draw shows whether ranks repeat random numbers.
    study = studies[-1] if studies else None
    record("span", study=study, share=len(slots) / all_slots, draw=torch.rand(4).tolist())
    return sum_span(self, slots, all_slots)


def observe_files(event, arguments):
    if event != "open":
        return
    opened = Path(str(arguments[0]))
    if any(folder in opened.parts for folder in ("state", "parent", "keys")):
        record("bucket")


if __name__ == "__main__":
    SiteUpdates.__call__ = observe_update
    DividedSums.__call__ = observe_sum
    RowSums.sum_span = observe_span
    sys.addaudithook(observe_files)
    main(["client", "job"])
