"""The entries of a privacy ledger, which form a hash chain: the genesis, the charges and each charge's outcome.

The *genesis* is the first entry, and every later entry holds the SHA-256 of its predecessor. A *charge* records the
privacy cost of one round, and pays for that round's *release*: the noised update that the client stores and uploads.

A charge is written before its noise is drawn. The digest of its release is written before anything leaves the client.
The ledger therefore shows for each charge whether a release may have been uploaded, and which one, even if the release
itself is lost.
"""

import json
from collections.abc import Iterator, Sequence
from copy import copy
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Annotated, Literal

from pydantic import Field

from fedbucket.client.ledger.totals import NO_COST, FederationCost
from fedbucket.client.privacy.accounting import GaussianRelease, SampledSteps
from fedbucket.protocol.documents import Document, sha256
from fedbucket.protocol.errors import InvalidDocument
from fedbucket.protocol.settings import AccountName, Count, FederationName, Positive, Sha256

RESTORED = "restored"
"""The `mechanism` of a charge that was lost by restoring a backup, and added again. Its round gets no new release."""


class Genesis(Document):
    """Entry 0, which opens the ledger.

    Attributes:
        nonce: a random value. Each uploaded update includes the hash of its ledger entry. The nonce keeps that hash
            from revealing anything about the ledger.
    """

    kind: Literal["genesis"] = "genesis"
    dataset: AccountName
    unit: Literal["example", "person", "client"]
    adjacency: Literal["add-or-remove", "replace-one"]
    nonce: Sha256


class GaussianCharge(Document):
    """The stored form of `accounting.GaussianRelease`: one use of the Gaussian mechanism.

    Attributes:
        shared_by: the number of clients that share the noise; omitted from the entry if it is 1.
    """

    kind: Literal["gaussian"] = "gaussian"
    noise_multiplier: Positive
    shared_by: Count = Field(1, exclude_if=lambda clients: clients == 1)

    def to_event(self) -> GaussianRelease:
        """Convert the stored form to the accountant's event."""
        return GaussianRelease(self.noise_multiplier, self.shared_by)


class SampledCharge(Document):
    """The stored form of `accounting.SampledSteps`: steps of DP-SGD, or a round on a random sample of the data.

    Attributes:
        shared_by: the number of clients that share the noise. The module `shared_noise` stores it outside the chain,
            because earlier versions refuse an entry with a further field.
    """

    kind: Literal["sampled-steps"] = "sampled-steps"
    sampling_probability: Annotated[float, Field(gt=0, le=1)]
    noise_multiplier: Positive
    steps: Count
    shared_by: Count = Field(1, exclude=True)

    def to_event(self) -> SampledSteps:
        """Convert the stored form to the accountant's event."""
        return SampledSteps(self.sampling_probability, self.noise_multiplier, self.steps, self.shared_by)


Charged = GaussianCharge | SampledCharge


class Charge(Document):
    """The privacy cost of one round of one federation.

    Attributes:
        previous: the SHA-256 of the previous entry.
        model_sha256: the digest of the global model that was trained; None in entries of versions that wrote no
            `Released` entries.
        events: what is released, in the accountant's terms.
        held_out: whether the round read only the federation's held-out rows; omitted from the entry if false.
        person: with unit "person", the column that identified a person.
    """

    kind: Literal["charge"] = "charge"
    previous: Sha256
    federation: FederationName
    settings_sha256: Sha256
    round: Annotated[int, Field(ge=0)]
    model_sha256: Sha256 | None = None
    mechanism: str
    events: tuple[Annotated[Charged, Field(discriminator="kind")], ...]
    held_out: bool = Field(default=False, exclude_if=lambda held_out: not held_out)
    person: str | None = Field(None, exclude_if=lambda column: column is None)

    def add_to(self, costs: dict[str, FederationCost]) -> None:
        """Add this charge to `costs`, which maps each federation's settings digest to its totals."""
        events = [event.to_event() for event in self.events]
        cost = costs.get(self.settings_sha256, NO_COST)
        costs[self.settings_sha256] = cost.plus(events, held_out=self.held_out)


class Released(Document):
    """The release that a charge paid for is stored in the client's private state, and may now be uploaded.

    Attributes:
        charge: the SHA-256 of the charge's entry.
        sha256: the digest of the release.
    """

    kind: Literal["released"] = "released"
    previous: Sha256
    charge: Sha256
    sha256: Sha256


class PrunedReleases(Document):
    """Releases of closed rounds were deleted on purpose.

    Attributes:
        charges: the SHA-256 of each release's charge.
    """

    kind: Literal["pruned"] = "pruned"
    previous: Sha256
    charges: tuple[Sha256, ...]


class UnmaskedCohort(Document):
    """The set of updates (the cohort) whose sum the client has helped to unmask, in a round of secure aggregation.

    A client does this for only one cohort per round, because two different sums could reveal a single update.
    """

    kind: Literal["unmasked"] = "unmasked"
    previous: Sha256
    settings_sha256: Sha256
    round: Annotated[int, Field(ge=0)]
    cohort_sha256: Sha256


class ReservedRounds(Document):
    """`count` consecutive rounds from `first`, each of which will get a `Charge` with these fields."""

    first: Annotated[int, Field(ge=0)]
    count: Count
    events: tuple[Annotated[Charged, Field(discriminator="kind")], ...]
    held_out: bool


class Reservation(Document):
    """Budget that is set aside for an approved study. No other federation may spend it."""

    kind: Literal["reservation"] = "reservation"
    previous: Sha256
    federation: FederationName
    settings_sha256: Sha256
    rounds: tuple[ReservedRounds, ...]
    person: str | None


class ReservationEnd(Document):
    """Frees the unspent part of a study's reservation."""

    kind: Literal["reservation-end"] = "reservation-end"
    previous: Sha256
    settings_sha256: Sha256


Entry = Charge | Released | PrunedReleases | UnmaskedCohort | Reservation | ReservationEnd
_KINDS: dict[str, type[Entry]] = {
    "charge": Charge,
    "released": Released,
    "pruned": PrunedReleases,
    "unmasked": UnmaskedCohort,
    "reservation": Reservation,
    "reservation-end": ReservationEnd,
}


@dataclass
class Chain:
    """The state of a ledger after reading all its entries.

    Attributes:
        first, last: the SHA-256 of the genesis and of the last entry.
        length: the number of entries, genesis included.
        charges: the charges in order, by the SHA-256 of their entries.
        released: the SHA-256 of each release, by the SHA-256 of its charge.
        pruned: the charges whose releases were deleted on purpose.
        unmasked: the digest of the cohort for which shares were revealed, by settings digest and round.
        reservations: the active reservations, by settings digest.
        ever_reserved: the names of the studies that have or had a reservation.
        costs: the totals of the charges, by settings digest.
        charged_rounds: the SHA-256 of each charge, by settings digest and round.
        last_rounds: the round that was charged last, by settings digest.
        federations: the name of each charged federation, by settings digest.
    """

    genesis: Genesis
    first: str
    last: str
    length: int = 1
    charges: dict[str, Charge] = field(default_factory=dict)
    released: dict[str, str] = field(default_factory=dict)
    pruned: set[str] = field(default_factory=set)
    unmasked: dict[tuple[str, int], str] = field(default_factory=dict)
    reservations: dict[str, Reservation] = field(default_factory=dict)
    ever_reserved: set[str] = field(default_factory=set)
    costs: dict[str, FederationCost] = field(default_factory=dict)
    charged_rounds: dict[tuple[str, int], str] = field(default_factory=dict)
    last_rounds: dict[str, int] = field(default_factory=dict)
    federations: dict[str, str] = field(default_factory=dict)

    def copy(self) -> "Chain":
        """Return a copy that can be extended without affecting the readers of this chain."""
        copied_fields = {name: copy(value) for name, value in vars(self).items()}
        return Chain(**copied_fields)

    def charge_of(self, settings_sha256: str, round_: int) -> str | None:
        """Return the SHA-256 of the entry that charges a round of a federation; None if none does."""
        return self.charged_rounds.get((settings_sha256, round_))

    def is_reserved(self, settings_sha256: str, round_: int) -> bool:
        """Return whether a reservation still expects the charge of a round."""
        reservation = self.reservations.get(settings_sha256)
        if reservation is None:
            return False
        return any(round_ in self._list_unpaid(settings_sha256, rounds) for rounds in reservation.rounds)

    def reserves_both_totals(self, settings_sha256: str) -> bool:
        """Return whether a study reserved the sum of its training and evaluation costs.

        Normally, only the larger of the two costs counts, because no row is used for both (see `totals`).
        """
        reservation = self.reservations.get(settings_sha256)
        # Rounds marked `held_out` are totalled apart from the others. To make all rounds add up, such a reservation
        # marks none of them.
        return reservation is not None and not any(rounds.held_out for rounds in reservation.rounds)

    def reserved_charges(self) -> list[Charge]:
        """Return the charges that the reservations still expect, for each study's rounds after its last charge."""
        charges: list[Charge] = []
        for reservation in self.reservations.values():
            charges.extend(self._expected_charges(reservation))
        return charges

    def _expected_charges(self, reservation: Reservation) -> Iterator[Charge]:
        """Yield a charge for each unpaid round. They are never stored: `previous` and `mechanism` are placeholders."""
        for rounds in reservation.rounds:
            for round_ in self._list_unpaid(reservation.settings_sha256, rounds):
                yield Charge(
                    previous=self.last,
                    federation=reservation.federation,
                    settings_sha256=reservation.settings_sha256,
                    round=round_,
                    mechanism="reserved",
                    events=rounds.events,
                    held_out=rounds.held_out,
                )

    def _list_unpaid(self, settings_sha256: str, rounds: ReservedRounds) -> range:
        """Return the reserved rounds after the study's last charge. Earlier rounds that it missed are left out."""
        next_round = 0
        if settings_sha256 in self.last_rounds:
            next_round = self.last_rounds[settings_sha256] + 1
        return range(max(rounds.first, next_round), rounds.first + rounds.count)

    def add(self, data: bytes, source: str) -> None:
        """Add the next entry; raises InvalidDocument if it does not follow from those before it."""
        entry = _parse(data, source)
        digest = sha256(data)
        if entry.previous != self.last:
            raise InvalidDocument(f"{source} does not follow the entry before it")
        match entry:
            case Charge():
                self.charges[digest] = entry
                self.charged_rounds.setdefault((entry.settings_sha256, entry.round), digest)
                self.last_rounds[entry.settings_sha256] = entry.round
                self.federations[entry.settings_sha256] = entry.federation
                entry.add_to(self.costs)
            case Released() if entry.charge in self.charges and entry.charge not in self.released:
                self.released[entry.charge] = entry.sha256
            case PrunedReleases() if all(charge in self.charges for charge in entry.charges):
                self.pruned.update(entry.charges)
            case UnmaskedCohort():
                if (entry.settings_sha256, entry.round) in self.unmasked:
                    raise InvalidDocument(f"{source}: expected one cohort per round, got a second one")
                self.unmasked[entry.settings_sha256, entry.round] = entry.cohort_sha256
            case Reservation():
                self.reservations[entry.settings_sha256] = entry
                self.ever_reserved.add(entry.federation)
            case ReservationEnd():
                self.reservations.pop(entry.settings_sha256, None)
            case _:  # a release or a pruning that fails its condition above
                raise InvalidDocument(f"{source}: refers to an unknown charge, or records a charge's second release")
        self.last = digest
        self.length += 1


def read_chain(entries: Sequence[bytes], sources: Sequence[str]) -> Chain:
    """Return the ledger that consists of `entries`; raises InvalidDocument if they do not form a valid chain.

    Args:
        sources: the name of each entry in error messages.
    """
    genesis = Genesis.from_bytes(entries[0], sources[0])
    genesis_sha256 = sha256(entries[0])
    chain = Chain(genesis, first=genesis_sha256, last=genesis_sha256)
    for data, source in zip(entries[1:], sources[1:], strict=True):
        chain.add(data, source)
    return chain


@lru_cache(maxsize=4096)  # a command may read a ledger several times, and entries never change
def _parse(data: bytes, source: str) -> Entry:
    try:
        content = json.loads(data)
    except ValueError:
        content = None  # `from_bytes` reports the problem below
    entry_class: type[Entry] = Charge  # also the fallback for an unknown kind, which it then rejects
    if isinstance(content, dict) and isinstance(content.get("kind"), str):
        entry_class = _KINDS.get(content["kind"], Charge)
    return entry_class.from_bytes(data, source)
