"""Convert a round's privacy cost between its three forms.

A `Spending` is the planned cost, a `Charge` is its entry in the ledger, and `PrivacyEvent`s are the accountant's input.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import groupby

from fedbucket.client.ledger.chain import (
    Charge,
    Charged,
    GaussianCharge,
    Reservation,
    ReservedRounds,
    SampledCharge,
)
from fedbucket.client.ledger.totals import FederationCost
from fedbucket.client.privacy.accounting import (
    GaussianRelease,
    PrivacyEvent,
    SampledSteps,
)


@dataclass(frozen=True)
class Spending:
    """The planned privacy cost of one round of one federation.

    Attributes:
        model_sha256: the digest of the global model that was trained; None while the cost is only being checked.
        held_out: whether the round reads only the federation's held-out rows.
        person: with unit "person", the column that identifies a person.
        same_persons: the normalised names of all columns that identify the same persons (`list_same_persons`).
    """

    federation: str
    settings_sha256: str
    round: int
    mechanism: str
    events: tuple[PrivacyEvent, ...]
    model_sha256: str | None = None
    held_out: bool = False
    person: str | None = None
    same_persons: frozenset[str] = frozenset()


def charge_for(spending: Spending, previous: str) -> Charge:
    """Return the entry that charges `spending`, after the entry with the SHA-256 `previous`."""
    return Charge(
        previous=previous,
        federation=spending.federation,
        settings_sha256=spending.settings_sha256,
        round=spending.round,
        model_sha256=spending.model_sha256,
        mechanism=spending.mechanism,
        events=tuple(map(to_stored_event, spending.events)),
        held_out=spending.held_out,
        person=spending.person,
    )


def reservation_for(charges: Sequence[Charge]) -> Reservation:
    """Return the entry that reserves the charges of consecutive rounds of one study."""
    reserved_rounds = []
    for (events, held_out), equal_charges in groupby(charges, key=lambda charge: (charge.events, charge.held_out)):
        rounds = [charge.round for charge in equal_charges]
        reserved_rounds.append(ReservedRounds(first=rounds[0], count=len(rounds), events=events, held_out=held_out))
    return Reservation(
        previous=charges[0].previous,
        federation=charges[0].federation,
        settings_sha256=charges[0].settings_sha256,
        rounds=tuple(reserved_rounds),
        person=charges[0].person,
    )


def events_of(charges: Iterable[Charge]) -> list[PrivacyEvent]:
    """Return the events that bound the cost of `charges`, in the accountant's terms.

    A federation's training rounds and evaluation rounds read disjoint rows, so only the costlier of the two groups
    counts (see `totals`). The exception is a study that was approved with an outdated rule for choosing held-out rows,
    under which the two groups may share rows. None of its charges is marked `held_out`, so all its rounds add up.
    """
    charges = list(charges)
    costs: dict[str, FederationCost] = {}
    for charge in charges:
        charge.add_to(costs)

    def is_counted(charge: Charge) -> bool:
        if costs[charge.settings_sha256].evaluation_costs_more:
            return charge.held_out
        return not charge.held_out

    events: list[PrivacyEvent] = []
    for charge in filter(is_counted, charges):
        events.extend(event.to_event() for event in charge.events)
    return events


def to_stored_event(event: PrivacyEvent) -> Charged:
    """Convert an event of the accountant to the form that the ledger stores."""
    match event:
        case GaussianRelease(multiplier, shared_by):
            return GaussianCharge(noise_multiplier=multiplier, shared_by=shared_by)
        case SampledSteps(rate, multiplier, steps, shared_by):
            return SampledCharge(
                sampling_probability=rate, noise_multiplier=multiplier, steps=steps, shared_by=shared_by
            )
