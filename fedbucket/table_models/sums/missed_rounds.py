"""Find the sites that are missing from the rounds behind a table study's figures.

Many figures come from one round: the last completed one of its kind. A global model records only how many rounds each
site has missed so far, so who missed a particular round follows from the models before and after it.
"""

from collections.abc import Sequence
from contextlib import suppress

from fedbucket.protocol.absences import Absences, MissingSites, parse_absences, purpose_of
from fedbucket.protocol.errors import NotFound
from fedbucket.protocol.outsiders import list_counted
from fedbucket.protocol.public import open_model
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.stores import Store
from fedbucket.protocol.sums import FIT, SumRound


def read_missing_sites(
    store: Store, settings: FederationSettings, plan: Sequence[SumRound], round_: int
) -> dict[str, MissingSites | None]:
    """Return the sites that the last completed round of each kind lacked, before model `round_`; None if it had all.

    All rounds that determine the result count as `FIT`. A kind is left out if its records cannot be read.
    """
    rounds_by_kind: dict[str, list[int]] = {}
    for earlier in range(round_):
        kind = FIT if purpose_of(plan, earlier) == "fitting" else plan[earlier].kind
        rounds_by_kind.setdefault(kind, []).append(earlier)

    missing = {}
    for kind, rounds in rounds_by_kind.items():
        with suppress(NotFound):
            absent = _list_absent_from_last(store, settings, rounds)
            missing[kind] = MissingSites(sites=absent) if absent else None
    return missing


def _list_absent_from_last(store: Store, settings: FederationSettings, rounds: Sequence[int]) -> tuple[str, ...]:
    """Return the sites that missed the last of these rounds that was not void; raises NotFound."""
    for round_ in reversed(rounds):
        try:
            absent = _compare_models(store, settings, round_)
        except NotFound:  # an archive may lack the earlier models, and an older study records nothing in them
            absent = _read_summary(store, settings, round_)
        if absent is not None:
            return absent
    return ()


def _compare_models(store: Store, settings: FederationSettings, round_: int) -> tuple[str, ...] | None:
    """Return the sites that missed a round, or None if it was void; raises NotFound."""
    before = _read_absences(store, settings, round_) if round_ else Absences()
    after = _read_absences(store, settings, round_ + 1)  # round n produces model n + 1
    if after.rounds == before.rounds:
        return None
    return tuple(site for site, missed in after.missed.items() if missed != before.missed.get(site))


def _read_absences(store: Store, settings: FederationSettings, model: int) -> Absences:
    source = f"model {model} of {settings.name}"
    absences = parse_absences(open_model(store, settings.name, model).layout.metadata, source)
    if absences is None:
        raise NotFound(f"{source} records no absences")
    return absences


def _read_summary(store: Store, settings: FederationSettings, round_: int) -> tuple[str, ...] | None:
    """Do the same as `_compare_models` from the round's summary, which only the parent can read."""
    from fedbucket.aggregator.diagnostics.public_view import can_read_rounds
    from fedbucket.aggregator.next_model import read_summary  # a client's package has no aggregator

    summary = read_summary(store, settings.name, round_) if can_read_rounds(store, settings.name) else None
    if summary is None:
        raise NotFound(f"the summary of round {round_} of {settings.name} cannot be read")
    if not summary.averaged:
        return None
    return tuple(sorted(set(list_counted(store, settings, round_ + 1)).difference(summary.averaged)))
