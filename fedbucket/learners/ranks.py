"""The interface between the processes, or ranks, that torchrun starts for one client.

Only rank 0 takes part in the study's protocol. The other ranks compute on its request.
"""

from collections.abc import Sequence
from typing import Any, Protocol

from numpy.typing import NDArray

Frames = Sequence[NDArray[Any]]
"""One message: a sequence of arrays. The receiver gets each array as raw bytes (uint8)."""


class Ranks(Protocol):
    """Rank 0's connections to the other ranks, each of which replies once to every request.

    Once a rank is lost, every call raises RankLost.
    """

    @property
    def size(self) -> int:
        """The number of ranks, including rank 0."""

    def request(self, rank: int, frames: Frames) -> None:
        """Send a request. An unread reply to the previous one is discarded."""

    def read_reply(self, rank: int) -> Frames:
        """Wait for the reply to the last request."""
