"""Choose how many members must approve a private study with secure aggregation (`study.approvals`)."""

import math

from fedbucket.protocol.errors import NotFound
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.stores import Store


def choose_approvals(settings: FederationSettings, store: Store) -> FederationSettings:
    """Let a study start without up to half of the members that a round can spare, unless the coordinator has chosen.

    A study that is already published keeps its number, so that `start` can be repeated.
    """
    study = settings.study
    if study is None or study.approvals is not None or not settings.may_start_without_members:
        return settings
    members = len(settings.client)
    try:
        needed = read_settings(store, settings.name).needed_to_start
    except NotFound:
        needed = settings.round.quorum + math.ceil((members - settings.round.quorum) / 2)
    if not settings.round.quorum <= needed < members:
        return settings
    return settings.model_copy(update={"study": study.model_copy(update={"approvals": needed})})
