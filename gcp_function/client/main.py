"""A client on Google Cloud. Pub/Sub calls `on_object` for each new inbox object, and a scheduler calls `on_timer`."""

import os
from functools import cache
from pathlib import Path
from tempfile import gettempdir
from typing import Any

import functions_framework
from flask import Request

from fedbucket.protocol.errors import TrainingPaused
from fedbucket.protocol.triggers import dispatch, logs
from fedbucket.protocol.triggers.events import ObjectCreated, from_gcs, parse_json
from fedbucket.protocol.triggers.steps import Steps

# Stop asking for redelivery after this many deliveries. At 100, Pub/Sub dead-letters the event, which raises an alert.
_MAX_PAUSED_DELIVERIES = 50

logs.log_as_json()
os.environ.setdefault("HF_HOME", str(Path(gettempdir()) / "huggingface"))  # the only folder that is surely writable


def steps() -> Steps[Any]:
    """Return the handler for each type of object key. The import is lazy, so unrelated objects are ignored quickly."""
    from fedbucket.client.rounds import STEPS

    return STEPS


@cache
def side() -> dispatch.Side:
    """Return the client's handlers with their stores opened. This runs once per instance, when a step needs it."""
    from fedbucket.deployment.runtime.client_side import side as open_side

    return open_side(os.environ, Path(__file__).parent, Path(gettempdir()) / "data")


@functions_framework.http
def on_object(request: Request) -> tuple[str, int]:
    """Run the step that a new object triggers.

    If training pauses before the function's time limit, ask Pub/Sub to redeliver the event, so that a new call resumes
    training. After `_MAX_PAUSED_DELIVERIES` deliveries, leave the rest of the training to the timer.
    """

    def read_event() -> list[ObjectCreated]:
        return from_gcs(dict(request.headers), parse_json(request.get_data()))

    try:
        dispatch.on_object("gs", read_event, steps, side)
    except TrainingPaused:
        delivery = request.get_json().get("deliveryAttempt", 1)
        if delivery < _MAX_PAUSED_DELIVERIES:
            return "paused", 503  # Pub/Sub delivers the event again
        return "paused", 200
    return "done", 200


@functions_framework.http
def on_timer(_: Request) -> str:
    """Run the sweep, which repeats any step whose event was lost. The next sweep resumes paused training."""
    try:
        dispatch.on_timer(side)
    except TrainingPaused:
        return "paused"
    return "swept"
