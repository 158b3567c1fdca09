"""Carry the members that a study started without through its results, in the field `outsiders`."""

from collections.abc import Collection, Iterator, Mapping
from typing import Any

from fedbucket.learners.results.lenient import as_names
from fedbucket.learners.results.rounding import format_percent
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.outsiders import OUTSIDERS, read_uncounted
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.stores import Store
from fedbucket.wording import series


def store_outsiders(store: Store, settings: FederationSettings, model: int) -> dict[str, list[str]]:
    """Return the field for the results of a global model; empty if every member took part."""
    outsiders = read_uncounted(store, settings, model)
    return {OUTSIDERS: list(outsiders)} if outsiders else {}


def outsiders_in(fields: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the members in that field."""
    return tuple(as_names(fields.get(OUTSIDERS)))


def count_declared_rows(settings: FederationSettings, outsiders: Collection[str]) -> int:
    """Return the rows that the members who took part have declared."""
    return sum(entry.examples for entry in settings.client if entry.id not in outsiders)


def warn_of_outsiders(settings: FederationSettings, outsiders: tuple[str, ...]) -> Iterator[Notice]:
    """Yield a notice that names the outsiders, and their share of the declared rows."""
    if not outsiders:
        return
    others = len(settings.client) - len(outsiders)
    share = count_declared_rows(settings, outsiders) / count_declared_rows(settings, ())
    yield Notice(
        "missing-sites",
        f"The study ran without {series(outsiders)}.",
        f"It started with the other {others} sites, which hold {format_percent(share)} of the declared rows.",
    )
