"""Which clients are missing from a table model's rounds. With `table.method = 2`, every global model records it."""

from collections.abc import Collection, Sequence
from typing import Literal

from fedbucket.protocol.documents import Document
from fedbucket.protocol.sums import FIT, PAIRS, SumRound

ABSENCES = "absences"  # metadata: `Absences` as JSON

Purpose = Literal["fitting", "other"]


class Absences(Document):
    """Numbers of rounds by purpose. Void rounds are not among them.

    Attributes:
        rounds: that were completed.
        missed: by client, those of them that lack its rows. A client that was in all is not listed.
    """

    rounds: dict[Purpose, int] = {}  # noqa: RUF012 - pydantic copies it
    missed: dict[str, dict[Purpose, int]] = {}  # noqa: RUF012

    def after_round(self, purpose: Purpose, roster: Sequence[str], present: Collection[str]) -> "Absences":
        """Return the record with one more round."""
        if not present:
            return self
        absent = {client: _add(self.missed.get(client, {}), purpose) for client in set(roster).difference(present)}
        return Absences(rounds=_add(self.rounds, purpose), missed=dict(sorted((self.missed | absent).items())))


def purpose_of(plan: Sequence[SumRound], round_: int) -> Purpose:
    """Return whether a round makes the result: each fitting round, or else the last. Without a plan, all do."""
    if any(planned.kind == FIT for planned in plan):
        if plan[round_].kind in (FIT, PAIRS):
            return "fitting"
        return "other"
    if round_ >= len(plan) - 1:
        return "fitting"
    return "other"


def _add(rounds: dict[Purpose, int], purpose: Purpose) -> dict[Purpose, int]:
    return rounds | {purpose: rounds.get(purpose, 0) + 1}
