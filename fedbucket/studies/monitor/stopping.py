"""Stop a study early, on the coordinator's request."""

import time

from fedbucket.aggregator.rounds import Parent, request_stop
from fedbucket.aggregator.stopping import finish_stopped
from fedbucket.protocol import keys
from fedbucket.protocol.documents import find
from fedbucket.protocol.endings import describe_run_end
from fedbucket.protocol.errors import AccessDenied, NotFound
from fedbucket.protocol.keys import consortium_of
from fedbucket.protocol.public import final_reason, newest_model, open_model, read_settings
from fedbucket.protocol.records import Stop
from fedbucket.protocol.settings import ParentSettings
from fedbucket.protocol.stores import Store, open_store
from fedbucket.studies.monitor.study_state import STOP_REQUESTED

STOP_EFFECT = (
    "Sites send no new update. A round that already has all it needs is averaged, and any other is discarded. The last "
    "aggregated model becomes the final one, and budget that was spent stays spent."
)
_STOP_PENDING = f"{STOP_REQUESTED} at the aggregator's next sweep"


def format_stop_question(name: str) -> str:
    """Return the question that asks the user to confirm a stop."""
    return f"Stop {name}? It cannot be resumed."


def stop_federation(store: Store, name: str, url: str) -> str | None:
    """Request a stop, and commit the final model.

    Args:
        url: the URL of `store`.

    Returns:
        None on success, or the error's message if the caller may request the stop but not commit the model.
    """
    settings = read_settings(store, name)
    request_stop(store, settings)
    default_time_limit = ParentSettings(bucket=url).time_limit
    try:
        finish_stopped(Parent(store, open_store, default_time_limit), settings, event_id=f"stop:{time.time()}")
    except AccessDenied as error:
        return str(error)
    return None


def was_stopped(store: Store, name: str) -> bool:
    """Return whether an operator has requested a stop, and not the aggregator for lack of sites."""
    stop = find(store, str(keys.Stop(name)), Stop)
    return stop is not None and not stop.missing


def describe_stop(store: Store, name: str) -> str:
    """Return what has become of a federation whose stop was requested, as a phrase."""
    return describe_ending(store, name) or _STOP_PENDING


def describe_uncommitted(access_error: str) -> str:
    """Return a sentence for the message that `stop_federation` has returned."""
    return f"The final model could not be committed from here: {access_error}"


def describe_ending(store: Store, name: str) -> str | None:
    """Return how the federation ended; None if it has not ended."""
    newest = newest_model(store, name)
    if newest is None:
        if consortium_of(name):  # a consortium's study may still be waiting for its members' approvals
            return None
        raise NotFound(f"{name} in {store.url} has settings but no model yet: it was not started")
    reason = final_reason(open_model(store, name, newest))
    return describe_run_end(rounds=newest, reason=reason) if reason else None  # model n follows n rounds
