"""The result of a client's preflight check, in a module that can be imported without torch."""

from typing import NamedTuple


class PreflightResult(NamedTuple):
    """The result of checking a client's task and data before a run.

    Attributes:
        notes: remarks for the client's operators.
        shapes: the shapes of the model's tensors, by name.
        frozen: the SHA-256 of the weights that the task freezes; None if it trains all.
    """

    notes: list[str]
    shapes: dict[str, tuple[int, ...]]
    frozen: str | None


class RoundTime(NamedTuple):
    """A client's estimated computing time per round on this machine.

    Attributes:
        notes: why a round may not finish, or how to shorten it.
    """

    seconds: float
    notes: list[str]
