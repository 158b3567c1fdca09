"""Send requests and replies between the processes (ranks) that torchrun starts for one client.

A message is a sequence of arrays, called *frames*. They travel as bytes over torch's gloo backend, so nothing is
unpickled.

The group is not registered as torch's default process group. A task's libraries would detect a default group, and wait
for collective operations that never come.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import distributed
from torch.distributed.rendezvous import rendezvous as torch_rendezvous

from fedbucket.learners.ranks import Frames
from fedbucket.protocol.errors import RankLost

_JOIN_TIMEOUT = timedelta(minutes=10)
# The other ranks wait practically forever, because rank 0 may poll or train alone for any time. They still notice if
# rank 0 ends, because its connections then close.
_IDLE_TIMEOUT = timedelta(days=3650)
_MESSAGE_TAG = 0  # gloo pairs each send with a receive of the same tag


class RankGroup:
    """One rank's connections. At rank 0 it implements `Ranks`, and the other ranks call `serve`.

    Args:
        rendezvous: the file in which the ranks exchange their addresses; None for torchrun's TCP store.
        timeout: seconds that rank 0 waits for another rank.
        restarts: how often torchrun has restarted the job. Each start uses its own keys in the rendezvous store.

    Raises:
        RankLost: the ranks could not connect.
    """

    def __init__(self, rank: int, size: int, rendezvous: Path | None, timeout: float, restarts: int = 0) -> None:
        self.size = size
        self._timeout = timedelta(seconds=timeout) if rank == 0 else _IDLE_TIMEOUT
        self._ranks_with_unread_reply: set[int] = set()
        self._failure: str | None = None
        with self._detect_lost_rank("the ranks could not connect"):
            if rendezvous is None:
                store, _, _ = next(torch_rendezvous("env://", rank, size, timeout=_JOIN_TIMEOUT))
            else:
                store = distributed.FileStore(str(rendezvous), size)  # type: ignore[attr-defined]
            prefixed_store = distributed.PrefixStore(f"fedbucket/{restarts}", store)  # type: ignore[attr-defined]
            self._group: Any = distributed.ProcessGroupGloo(prefixed_store, rank, size, _JOIN_TIMEOUT)

    @property
    def is_broken(self) -> bool:
        """Whether a rank has been lost."""
        return self._failure is not None

    def request(self, rank: int, frames: Frames) -> None:
        """Send a request to a rank, after discarding any reply that was not read."""
        if rank in self._ranks_with_unread_reply:
            self.read_reply(rank)
        self._send(rank, frames)
        self._ranks_with_unread_reply.add(rank)

    def read_reply(self, rank: int) -> Frames:
        """Wait for a rank's reply to its last request."""
        self._ranks_with_unread_reply.discard(rank)
        return self._receive(rank)

    def dismiss(self) -> None:
        """End `serve` at the other ranks. If a rank is lost, the remaining ranks stop when this process exits."""
        with suppress(RankLost):
            for rank in range(1, self.size):
                self.request(rank, [])  # an empty request means "stop"
                self.read_reply(rank)  # wait for the acknowledgement

    def serve(self, answer: Callable[[Frames], Frames]) -> None:
        """Reply to the requests of rank 0 until it calls `dismiss`; raises RankLost if rank 0 ends without doing so."""
        while True:
            frames = self._receive(rank=0)
            if not frames:  # the request to stop
                break
            self._send(rank=0, frames=answer(frames))
        with suppress(RankLost):
            self._send(rank=0, frames=[])  # acknowledge the request to stop

    def _send(self, rank: int, frames: Frames) -> None:
        """Send the number of frames, their sizes in bytes, and then the frames."""
        arrays = (np.require(frame, requirements=["C", "W"]) for frame in frames)  # contiguous and writeable
        parts = [array.reshape(-1).view(np.uint8) for array in arrays]
        count = np.array([len(parts)], np.int64)
        sizes = np.array([len(part) for part in parts], np.int64)
        self._transfer(self._group.send, rank, [count, sizes, *parts])

    def _receive(self, rank: int) -> Frames:
        (count,) = self._transfer(self._group.recv, rank, [np.empty(1, np.int64)])
        (sizes,) = self._transfer(self._group.recv, rank, [np.empty(count[0], np.int64)])
        return self._transfer(self._group.recv, rank, [np.empty(size, np.uint8) for size in sizes])

    def _transfer(self, operation: Callable[..., Any], rank: int, arrays: Frames) -> Frames:
        """Send each array to `rank`, or fill it from `rank`, and return the arrays. `operation` is send or recv."""
        problem = "rank 0 has ended"
        if rank != 0:
            problem = (
                f"rank {rank} has ended, or has not replied within {self._timeout.total_seconds():g} s "
                "(torchrun.timeout). Nothing was charged or uploaded for this round: start the job again to resume it"
            )
        with self._detect_lost_rank(problem):
            for array in arrays:
                if array.size:  # both sides know the sizes, so both skip an empty array
                    operation([torch.from_numpy(array)], rank, _MESSAGE_TAG).wait(self._timeout)
        return arrays

    @contextmanager
    def _detect_lost_rank(self, problem: str) -> Iterator[None]:
        """Turn a communication error into `RankLost(problem)`. After one failure, every later use raises it too."""
        if self._failure is not None:
            raise RankLost(self._failure)
        # Assume failure until the block ends. That also covers Ctrl-C, after which half a message cannot be continued.
        self._failure = problem
        try:
            yield
        except RuntimeError as error:
            raise RankLost(problem) from error
        self._failure = None
