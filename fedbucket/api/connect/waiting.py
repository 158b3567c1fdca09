"""How a script waits for its next step.

A *full poll* also finds a stop, a rejection or a changed approval, and takes many requests. Between two of them, a
script that has answered a round checks only for the request to unmask it, and for the next model. The pauses grow with
the wait. Once they exceed the interval between full polls, only full polls remain.
"""

from collections.abc import Callable, Container, Sequence
from functools import partial
from itertools import compress
from typing import NamedTuple

from fedbucket.client import consent, step_reads
from fedbucket.client.context import Client
from fedbucket.client.round_status import is_round_open
from fedbucket.deployment.self_hosted.polling import QUICK_PAUSE, SHORTEST_PAUSE, Pacing
from fedbucket.protocol import keys
from fedbucket.protocol.documents import find
from fedbucket.protocol.errors import StoreError
from fedbucket.protocol.public import read_rejections, read_settings
from fedbucket.protocol.records import Finished, RejectionCode
from fedbucket.protocol.settings import Agreement, FederationSettings
from fedbucket.protocol.settings.retired import require_current_methods
from fedbucket.protocol.stores import Store, exists
from fedbucket.protocol.stores.cached import StepView
from fedbucket.protocol.stores.prefetch import Reads, prefetch
from fedbucket.protocol.stores.together import request_concurrently

_FULL_POLL_INTERVAL = 5.0  # seconds


class Wait:
    """The pauses between the full polls of one wait.

    Args:
        max_pause: the longest pause in seconds; None lets the pauses grow to a minute.
    """

    def __init__(
        self, parent: Store, clock: Callable[[], float], sleep: Callable[[float], None], max_pause: float | None = None
    ) -> None:
        self._parent = parent
        self._clock = clock
        self._sleep = sleep
        self._max_pause = max_pause
        self._pacing = Pacing()
        self._has_progressed = True  # so that the pauses start at their shortest
        self._seen: set[str] = set()

    def pause(self, awaited_keys: Sequence[str], deadline: float) -> None:
        """Return when one of these keys appears, a full poll is due, or the clock reaches `deadline`."""
        watched = [key for key in awaited_keys if key not in self._seen]
        if not watched:
            self._sleep_once(SHORTEST_PAUSE, deadline)
            return
        poll_at = min(self._clock() + _FULL_POLL_INTERVAL, deadline)
        while True:
            self._sleep_once(QUICK_PAUSE, deadline)
            if self._clock() >= poll_at:
                return
            try:
                are_present = request_concurrently(self._parent, partial(exists, self._parent), watched)
            except StoreError:  # the full poll reports it, and nothing is watched for the rest of the round
                self._seen.update(watched)
                return
            if any(are_present):
                self._seen.update(compress(watched, are_present))
                self._has_progressed = True
                return

    def _sleep_once(self, shortest: float, deadline: float) -> None:
        self._pacing.shortest = shortest
        pause = self._pacing.next_pause(self._has_progressed)
        self._has_progressed = False
        if self._max_pause is not None:
            pause = min(pause, self._max_pause)
        seconds_left = max(0.0, deadline - self._clock())
        self._sleep(min(pause, seconds_left))


class StudyState(NamedTuple):
    """A study's ending, the client's new rejections by round, and the number of the newest model."""

    finished: Finished | None
    rejections: dict[int, RejectionCode]
    newest: int | None


def read_study_state(client: Client, parent: Store, study: str, known_rejections: Container[int]) -> StudyState:
    """Make the first reads of a full poll."""
    view = StepView(parent, client.contents)
    site = client.settings.id
    prefixes = [keys.Rejection.prefix(federation=study, client=site), client.models.next_prefix(study)]
    with prefetch(Reads(view, read=[keys.Finished(study)], list=prefixes)):
        finished = find(view, str(keys.Finished(study)), Finished)
        # No poll follows the ending, and a listing that was sent at the same time may lack the last rejection.
        rejections = read_rejections(parent if finished else view, study, site, skip=known_rejections)
        newest = client.models.find_newest(view, study)
    return StudyState(finished, rejections, newest)


def list_awaited_keys(client: Client, agreement: Agreement, round_: int) -> list[str]:
    """Return the keys that announce the next step of a client that has answered a round."""
    awaited = [str(keys.Model(agreement.federation, round_ + 1))]
    if agreement.key is not None:  # secure aggregation
        awaited.append(str(keys.UnmaskRequest(agreement.federation, client.settings.id, round_)))
    return awaited


def read_settings_if_open(client: Client, agreement: Agreement, round_: int) -> FederationSettings | None:
    """Return the agreed settings if a round accepts this client's update; raises ConsentRefused."""
    study = agreement.federation
    client, parent = client.begin_step(agreement)
    with prefetch(
        step_reads.for_open_round(client, parent, agreement, round_), Reads(parent, read=[keys.Settings(study)])
    ):
        settings = read_settings(parent, study)
        if not is_round_open(client, parent, settings, round_):
            return None
    consent.check(client.settings, study, settings)
    require_current_methods(settings)
    return settings
