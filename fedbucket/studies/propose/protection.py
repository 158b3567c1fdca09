"""Find the ways in which a derived study (`start --from`) protects data less than the earlier study.

A *report* is a study that fits no model, such as a cohort count. A *per-site* study also publishes each site's own
figures. *Site effects* are terms of a model that belong to one site each.
"""

from collections.abc import Iterator

from fedbucket.protocol.masking.numbers import count_honest_clients
from fedbucket.protocol.privacy.promise import epsilon_if_masks_fail
from fedbucket.protocol.privacy.rounding import format_spent
from fedbucket.protocol.settings import FederationSettings, Guarantee
from fedbucket.protocol.settings.tables.model_entry import MODEL_EPSILON
from fedbucket.protocol.settings.tables.models import REGRESSIONS

_UNITS = ("example", "person", "client")  # from the weakest protection to the strongest
# A relative tolerance, since the ε that holds if secure aggregation fails comes from a numerical inversion.
_ROUNDING_TOLERANCE = 1e-6


def list_weakenings(earlier: FederationSettings, derived: FederationSettings) -> list[str]:
    """Return one line for each way in which `derived` protects a client's data less than `earlier`.

    A larger ε does not count if the new kind of study has a larger default ε, and ε is at most that default. For
    example, a model needs a larger ε than the cohort count that preceded it.
    """
    comparable = _align_epsilon(earlier, derived)
    lines = [*_describe_weaker_masks(earlier, derived), *_describe_weaker_fallback(earlier, comparable, derived)]
    if earlier.guarantee is not None and comparable.guarantee is not None:
        lines += _describe_weaker_guarantee(earlier.guarantee, derived.guarantee, comparable.guarantee.epsilon)
    if derived.metrics.share == "open" and earlier.metrics.share != "open":
        lines.append("metrics are shared without noise")
    if _reveals_sites(earlier, derived):
        lines.append("site effects reveal each site's size, outcome rate and input means")
    old_person = earlier.table.person if earlier.table else None
    new_person = derived.table.person if derived.table else None
    if earlier.protects_persons and derived.protects_persons and old_person != new_person:
        lines.append(f"a person is identified by {new_person!r} instead of {old_person!r}")
    return lines


def _align_epsilon(earlier: FederationSettings, derived: FederationSettings) -> FederationSettings:
    """Return `earlier`, with its ε raised to the derived study's if a costlier kind of study explains the rise."""
    before = earlier.guarantee
    after = derived.guarantee
    if before is None or after is None:
        return earlier
    is_costlier_kind = find_default_epsilon(derived) > find_default_epsilon(earlier)
    rises_within_default = before.epsilon < after.epsilon <= find_default_epsilon(derived)
    if not (is_costlier_kind and rises_within_default):
        return earlier
    raised_guarantee = before.model_copy(update={"epsilon": after.epsilon})
    return earlier.model_copy(update={"privacy": raised_guarantee})


def find_default_epsilon(settings: FederationSettings) -> float:
    """Return the ε that a new study of this kind gets, unless the user sets one."""
    if settings.table:
        return settings.table.entry.default_epsilon
    return MODEL_EPSILON


def _has_site_effects(settings: FederationSettings) -> bool:
    table = settings.table
    return table is not None and table.has_site_effects(len(settings.client))


def _reveals_sites(earlier: FederationSettings, derived: FederationSettings) -> bool:
    """Return whether the derived study adds site effects, which show per-site figures despite secure aggregation."""
    may_reveal_sites = derived.secure_aggregation and _has_site_effects(derived) and not _has_site_effects(earlier)
    if not may_reveal_sites:
        return False
    old_table = earlier.table
    if old_table is not None and old_table.per_site and old_table.model in REGRESSIONS:
        return False  # a per-site regression has already shown each site's whole fit
    if not derived.uses_dp:  # without DP, the site effects are exact
        return True
    # Private models have noised site effects by default. So these count as a weakening only if the earlier study was
    # a private model without them, and not if it was a report or had no differential privacy.
    follows_report = old_table is not None and old_table.entry.is_report
    return earlier.guarantee is not None and not follows_report


def _describe_weaker_guarantee(before: Guarantee, after: Guarantee | None, accepted_epsilon: float) -> Iterator[str]:
    """Yield a line if the new guarantee is missing, has a larger ε or δ, a smaller unit or another adjacency.

    Args:
        accepted_epsilon: the largest new ε that does not count as weaker.
    """
    if after is None:
        yield "differential privacy is off"
        return
    is_narrower = _UNITS.index(after.unit) < _UNITS.index(before.unit)
    # Replacing a row is a removal and an addition, so the same ε protects a row's content less under add-or-remove.
    exposes_content = (before.adjacency, after.adjacency) == ("replace-one", "add-or-remove")
    # The opposite change, to replace-one, also counts as weaker, because replace-one does not hide whether a row or
    # a person is present. It does not count for the unit "client", since the list of sites is public anyway.
    is_now_replace_one = (before.adjacency, after.adjacency) == ("add-or-remove", "replace-one")
    exposes_presence = is_now_replace_one and after.unit != "client"
    has_larger_loss = after.epsilon > accepted_epsilon or after.delta > before.delta
    if has_larger_loss or is_narrower or exposes_content or exposes_presence:
        yield f"ε = {after.epsilon:g} ({after.in_words}) instead of ε = {before.epsilon:g} ({before.in_words})"


def _describe_weaker_masks(earlier: FederationSettings, derived: FederationSettings) -> Iterator[str]:
    """Yield a line if secure aggregation is off, tolerates less collusion, or hides an update among fewer sites."""
    before = earlier.secure_aggregation
    after = derived.secure_aggregation
    is_per_site = derived.table is not None and derived.table.per_site  # a per-site study has a warning of its own
    if before is not None and after is None and not is_per_site:
        yield "secure aggregation is off, so the coordinator sees each site's own update"
    if before is not None and after is not None:
        if after.colluding < before.colluding:
            yield f"secure aggregation tolerates {after.colluding} colluding sites instead of {before.colluding}"
        # If h honest sites share the noise, each adds 1/h of its variance, and their sum has the full noise for any h.
        # So a smaller h counts as weaker only without shared noise.
        if not derived.shares_noise and count_honest_clients(derived) < count_honest_clients(earlier):
            yield (
                f"the coordinator may see a sum of only {count_honest_clients(derived)} honest sites "
                f"instead of {count_honest_clients(earlier)}"
            )


def _describe_weaker_fallback(
    earlier: FederationSettings, comparable: FederationSettings, derived: FederationSettings
) -> Iterator[str]:
    """Yield a line if the ε that holds when secure aggregation fails has risen.

    Args:
        comparable: `earlier`, with its ε adjusted by `_align_epsilon`.
    """
    if earlier.table is not None and earlier.table.per_site:
        return  # a per-site study cannot use secure aggregation, so there is nothing to compare with
    new_epsilon = epsilon_if_masks_fail(derived)
    if new_epsilon is None or derived.guarantee is None:
        return
    if earlier.guarantee is None or comparable.guarantee is None:
        return
    # `epsilon_if_masks_fail` is None if each site adds all of the noise itself. The study's own ε then still holds.
    accepted_epsilon = epsilon_if_masks_fail(comparable) or comparable.guarantee.epsilon
    if new_epsilon > accepted_epsilon * (1 + _ROUNDING_TOLERANCE):
        old_epsilon = epsilon_if_masks_fail(earlier) or earlier.guarantee.epsilon
        yield (
            f"if secure aggregation fails, ε = {format_spent(new_epsilon)} instead of {format_spent(old_epsilon)} "
            f"({derived.guarantee.in_words})"
        )
