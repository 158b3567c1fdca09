"""Choose a draft's sampling probability again for a consortium's members, unless the user has chosen it.

A share that suits a few pilot sites can multiply the ε that holds if secure aggregation fails among many members.
"""

import json
from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any

from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.settings import FederationSettings, validate
from fedbucket.protocol.settings.sampling import CALIBRATED, PROPOSED_SHARE
from fedbucket.studies.create.sampling import propose_share
from fedbucket.studies.propose.study_request import StudyPlan
from fedbucket.wording import count

_SHARE = "sampling_probability"
# Setting any of these paths is a choice of the sampling.
_CHOICES = {"privacy", *(f"privacy.{name}" for name in (_SHARE, "mechanism", *CALIBRATED))}


def find_proposed_share(draft: Mapping[str, Any], changed: Collection[str]) -> float | None:
    """Return a draft's share if `fedbucket new` chose it; None if the user did, in the file or by a `changed` path."""
    privacy = draft.get("privacy")
    if not isinstance(privacy, dict) or privacy.get("mechanism") != "ornstein-uhlenbeck":
        return None
    share = privacy.get(_SHARE, 1.0)
    if not isinstance(share, float) or share != privacy.get(PROPOSED_SHARE) or _CHOICES.intersection(changed):
        return None
    if share == 1 and _SHARE in privacy:  # `fedbucket new` never writes this
        return None
    return share


def without_sampling(draft: Mapping[str, Any]) -> dict[str, Any]:
    """Return the content of a private draft whose rounds use all examples."""
    privacy = {name: value for name, value in draft["privacy"].items() if name not in (_SHARE, *CALIBRATED)}
    return {**draft, "privacy": privacy}


def choose_sampling(plan: StudyPlan, draft_share: float) -> StudyPlan:
    """Add the sampling that suits an unsampled plan's members and quorum, with a note if the draft had another."""
    share = propose_share(plan.settings)
    sampled = _try_sampling(plan.settings, share) if share < 1 else None
    if sampled is None:
        share = 1.0
    else:
        plan = replace(plan, settings=sampled)
    if share == draft_share:
        return plan
    sites = count(len(plan.settings.client), "site")
    note = f"privacy.{_SHARE} is {share:g} instead of {draft_share:g}, to suit this study of {sites}"
    return replace(plan, notes=(*plan.notes, note))


def _try_sampling(settings: FederationSettings, share: float) -> FederationSettings | None:
    """Return the settings with sampling; None if another setting rules it out."""
    content = json.loads(settings.to_bytes())
    content["privacy"][_SHARE] = share
    try:
        return validate(FederationSettings, content, settings.name)
    except SettingsError:
        return None
