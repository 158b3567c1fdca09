"""Count the rounds that each client has missed. With `table.method = 2`, every global model records these counts."""

from collections.abc import Collection, Mapping, Sequence
from typing import Literal

from fedbucket.protocol.documents import Document
from fedbucket.protocol.sums import FIT, PAIRS, SumRound

ABSENCES = "absences"  # the field of a model's metadata that holds `Absences` as JSON

Purpose = Literal["fitting", "other"]


class MissingSites(Document):
    """The clients whose rows a figure lacks. Results hold this, and no object in a bucket does.

    Attributes:
        is_certain: False if they missed some round, but it is not known whether that was the figure's round.
    """

    sites: tuple[str, ...]
    is_certain: bool = True


class Absences(Document):
    """Counts of completed and missed rounds, by the rounds' purpose. Void rounds are not counted.

    Attributes:
        rounds: the number of completed rounds.
        missed: by client, the number of completed rounds without its rows. A client that missed none is not listed.
    """

    rounds: dict[Purpose, int] = {}  # noqa: RUF012 - pydantic copies it
    missed: dict[str, dict[Purpose, int]] = {}  # noqa: RUF012

    def after_round(self, purpose: Purpose, roster: Sequence[str], present: Collection[str]) -> "Absences":
        """Return the counts after a round in which the clients in `present` took part. A void round changes nothing."""
        if not present:
            return self
        missed = dict(self.missed)
        for client in set(roster).difference(present):
            missed[client] = _add_round(missed.get(client, {}), purpose)
        return Absences(rounds=_add_round(self.rounds, purpose), missed=dict(sorted(missed.items())))

    def find_missing(self, purpose: Purpose) -> MissingSites | None:
        """Return the clients that any one round of this purpose may lack; None if none missed such a round.

        The clients that missed the most such rounds come first.
        """
        missed = {client: rounds[purpose] for client, rounds in self.missed.items() if purpose in rounds}
        if not missed:
            return None
        most_first = sorted(missed, key=lambda client: -missed[client])
        return MissingSites(sites=tuple(most_first), is_certain=min(missed.values()) == self.rounds.get(purpose))

    def find_missing_from_fit(self) -> MissingSites | None:
        """Return the clients that missed every fitting round; None if there are none."""
        completed = self.rounds.get("fitting", 0)
        clients = [client for client, rounds in self.missed.items() if rounds.get("fitting") == completed]
        return MissingSites(sites=tuple(clients)) if clients else None


def parse_absences(metadata: Mapping[str, str], source: str) -> Absences | None:
    """Return the counts in a model's metadata; None if it has none. Raises InvalidDocument."""
    recorded = metadata.get(ABSENCES)
    return Absences.from_bytes(recorded.encode(), source) if recorded else None


def purpose_of(plan: Sequence[SumRound], round_: int) -> Purpose:
    """Return "fitting" for a round that determines the study's result, and otherwise "other".

    `plan` lists a table study's rounds. If none of them is a fitting round, the last round determines the result. If
    the plan is empty, the clients send trained weights, and every round counts as fitting.
    """
    if any(planned.kind == FIT for planned in plan):
        determines_result = plan[round_].kind in (FIT, PAIRS)  # PAIRS rounds fit interactions
    elif plan:
        last_round = len(plan) - 1
        determines_result = round_ >= last_round
    else:
        determines_result = True
    return "fitting" if determines_result else "other"


def _add_round(rounds: dict[Purpose, int], purpose: Purpose) -> dict[Purpose, int]:
    return rounds | {purpose: rounds.get(purpose, 0) + 1}
