"""Warnings about how the rows of a local study were divided among its sites."""

import math
from collections.abc import Iterable, Iterator
from dataclasses import replace

from fedbucket.protocol.notices import Notice
from fedbucket.protocol.privacy.guarantee import gaussian_epsilon, gaussian_mu
from fedbucket.protocol.privacy.promise import state_total_epsilon
from fedbucket.protocol.privacy.rounding import format_spent
from fedbucket.protocol.settings import FederationSettings
from fedbucket.wording import count, format_compact, join_first_few, make_id

_WITHOUT_SITE = "Left out for lack of a site"
_MAX_LISTED_NAMES = 10


def list_site_notices(
    settings: FederationSettings, rows_without_site: int | None, sites_per_person: int
) -> Iterator[Notice]:
    """Yield the notices on rows without a site, and on persons at several sites."""
    if rows_without_site:
        yield Notice(
            "rows-left-out",
            f"{_WITHOUT_SITE}: {count(rows_without_site, 'row')}.",
            "Their site is empty, NA or a similar missing value. None of the study's counts includes these rows.",
        )
    if sites_per_person > 1:
        yield Notice(
            "shared-persons",
            f"Some persons occur at up to {sites_per_person} sites, and count as a different person at each.",
            _describe_combined_cost(settings, sites_per_person),
            "Keep each person at one site. If the sites only reuse identifiers, make these distinct.",
        )


def remove_exact_count(notice: Notice) -> Notice:
    """Remove the number of rows without a site from a notice. That count is exact, so ε does not cover it."""
    if notice.sentence.startswith(_WITHOUT_SITE):
        return replace(notice, sentence=f"{_WITHOUT_SITE}: some rows.")
    return notice


def warn_of_similar_names(names: Iterable[str]) -> Iterator[Notice]:
    """Yield a notice for each set of sites whose names differ only in accents or punctuation."""
    by_id: dict[str, list[str]] = {}
    for name in names:
        # `make_id` reduces a name to plain letters, digits and hyphens. It drops non-Latin letters, so different names
        # in other scripts would all look alike.
        loses_letters = any(not make_id(letter) for letter in name if letter.isalpha())
        if not loses_letters:
            by_id.setdefault(make_id(name), []).append(repr(name))
    for similar in by_id.values():
        if len(similar) > 1:
            sentence = f"{join_first_few(similar, _MAX_LISTED_NAMES)} count as different sites."
            remedy = "If they are one site, spell them alike."
            yield Notice("doubtful-column", sentence, remedy=remedy)


def combine_epsilon(epsilon: float, delta: float, sites: int, is_masked: bool) -> float:
    """Return the ε of a person who occurs at several sites, if Gaussian noise gives `epsilon` at a single site.

    Without secure aggregation, the sites' uploads compose, so the Gaussian DP parameter μ grows with √sites. With
    it, the person's contributions add up in a single noisy sum, so μ grows linearly with the number of sites.
    """
    growth = sites if is_masked else math.sqrt(sites)
    return gaussian_epsilon(gaussian_mu(epsilon, delta) * growth, delta)


def _describe_combined_cost(settings: FederationSettings, sites: int) -> str:
    """Return a sentence on the effect of persons at up to `sites` sites: on their ε or, without DP, on intervals."""
    total = state_total_epsilon(settings)
    if total is None:
        return "Intervals can then be too narrow."
    if settings.privacy.mechanism == "dp-sgd" or settings.samples_rounds:
        # The formula in `combine_epsilon` does not cover sampling.
        return "The stated ε does not hold for them."
    combined = combine_epsilon(total.epsilon, total.delta, sites, is_masked=settings.secure_aggregation is not None)
    if settings.protects_persons:
        unit = "person"
    else:
        unit = "person with one row at each site"
    return f"Their combined guarantee is ε = {format_spent(combined)} per {unit}, δ = {format_compact(total.delta)}."
