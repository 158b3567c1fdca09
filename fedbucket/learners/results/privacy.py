"""Describe a result's privacy guarantee, as one line for the terminal and as a sentence for the methods paragraph."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from fedbucket.learners.results.lenient import as_mapping, as_number
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.privacy.rounding import format_spent
from fedbucket.wording import WITHOUT_NOISE, format_compact, join_first_few, series

INCOMPLETE = "The summary lacks its ε, unit or δ, so the privacy guarantee cannot be stated."
# With a larger ε, one record can make a result over e¹⁰ ≈ 22,000 times as likely.
WEAK_EPSILON = 10.0
NO_COLLUSION = Notice(
    "no-collusion",
    "This study assumes no collusion.",
    "Secure aggregation can fail if one member works with the coordinator, or loses its key.",
)
_SITE_FIGURES = "Site effects make each site's size, outcome rate and input means visible"
_WHO_LEARNS = "Every holder of the model learns each site's rate, also under secure aggregation."
_HOW_TO_AVOID = "A study created with `new --no-site-effects` avoids this."
NOISED_SITE_DISCLOSURE = Notice("noised-site-effects", f"{_SITE_FIGURES}, with noise.", _WHO_LEARNS, _HOW_TO_AVOID)
EXACT_SITE_DISCLOSURE = Notice("site-effects", f"{_SITE_FIGURES}, without noise.", _WHO_LEARNS, _HOW_TO_AVOID)
_NOT_RECORDED = "not recorded: assume that there was none"


@dataclass(frozen=True)
class Privacy:
    """A guarantee, or the lack of one.

    Attributes:
        brief: ε with its unit and δ, as a phrase.
        sentence: the guarantee as a sentence for the methods paragraph.
        notices: why the guarantee is weaker than it looks.
    """

    is_private: bool
    brief: str
    sentence: str
    notices: tuple[Notice, ...] = ()


def read_privacy(privacy: Mapping[str, Any], unit_names: Mapping[str, str], true_bound: float | None = None) -> Privacy:
    """Return the guarantee in the field `privacy` of a summary.

    Args:
        unit_names: what to call a unit of privacy, such as "patient" for "person".
        true_bound: the larger ε that a row can really cost, if the study uses an outdated hold-out rule. Otherwise
            None.
    """
    if privacy.get("mechanism") is None:
        return Privacy(is_private=False, brief=_NOT_RECORDED, sentence=f"Differential privacy is {_NOT_RECORDED}.")
    if privacy["mechanism"] == "none":
        uses_secure_aggregation = bool(privacy.get("secure_aggregation"))
        brief = WITHOUT_NOISE[uses_secure_aggregation]  # a phrase for each of the two cases
        return Privacy(is_private=False, brief=brief, sentence="No differential privacy was applied.")
    epsilon = as_number(privacy.get("epsilon"))
    delta = as_number(privacy.get("delta"))
    if epsilon is None or delta is None or not privacy.get("unit"):
        notice = Notice("unstated-privacy", INCOMPLETE)
        return Privacy(is_private=True, brief=INCOMPLETE, sentence=INCOMPLETE, notices=(notice,))

    unit = unit_names.get(privacy["unit"], str(privacy["unit"]))
    if privacy.get("adjacency") == "replace-one":
        change = "replacing"
    else:
        change = "adding or removing"
    if privacy["unit"] == "client":
        protected_data = "all data of one site"
    else:
        protected_data = f"one {unit} at one site"
    brief = f"ε = {format_compact(epsilon)} per {unit}, δ = {format_compact(delta)}"
    earlier = as_mapping(privacy.get("earlier_training"))
    subject = "This study's own rounds were" if earlier else "The analysis was"
    sentence = (
        f"{subject} differentially private, with ε = {format_compact(epsilon)} "
        f"and δ = {format_compact(delta)} for "
        f"{change} {protected_data}"
    )

    unmasked_epsilon = as_number(privacy.get("epsilon_if_masks_fail"))
    if unmasked_epsilon is not None:
        brief += f" (ε = {format_spent(unmasked_epsilon)} if secure aggregation fails)"
        sentence += f" (ε = {format_spent(unmasked_epsilon)} if secure aggregation failed)"
    notices = _list_notices(privacy, epsilon)
    if true_bound is not None:
        caveat = (
            f"under its outdated hold-out rule, the true bound is ε = {format_spent(true_bound)} for the same "
            "unit and δ"
        )
        sentence = f"{sentence}; {caveat}"
        notices += (Notice("outdated-holdout", f"This study's ε is understated: {caveat}."),)
    sentence += "."
    if earlier:
        brief += f", {earlier.get('caveat')}"
        sentence += f" {earlier.get('explanation')}"
    return Privacy(is_private=True, brief=brief, sentence=sentence, notices=notices)


def _list_notices(privacy: Mapping[str, Any], epsilon: float) -> tuple[Notice, ...]:
    """Return the warnings of a large ε, and of devices on which the guarantee has not been verified."""
    # A site's ledger covers all studies on the same data, so its spent ε can exceed this study's ε.
    ledgers = map(as_mapping, as_mapping(privacy.get("by_client")).values())
    spent = [as_number(ledger.get("epsilon_spent")) or 0.0 for ledger in ledgers]
    notices = []
    if max([epsilon, *spent]) > WEAK_EPSILON:
        notices.append(Notice("weak-epsilon", "A privacy budget above 10 is a weak guarantee in the worst case."))
    devices = as_mapping(privacy.get("unshown_devices"))  # the unverified devices, by site
    if devices and privacy["unit"] == "example":
        distinct_devices = {str(device) for device in devices.values()}
        kinds = series(sorted(distinct_devices))
        notices.append(
            Notice(
                "unverified-device",
                f"{join_first_few(sorted(devices))} computed on {kinds}. The guarantee assumes that "
                "one row cannot change the rounding of another row's result, which is not verified on that device.",
            )
        )
    return tuple(notices)
