"""The parent on Google Cloud. Pub/Sub calls `on_object` for each new object, and a scheduler calls `on_timer`."""

import os
from functools import cache
from typing import Any

import functions_framework
from flask import Request

from fedbucket.protocol.triggers import dispatch, logs
from fedbucket.protocol.triggers.events import ObjectCreated, from_gcs, parse_json
from fedbucket.protocol.triggers.steps import Steps

logs.log_as_json()


def steps() -> Steps[Any]:
    """Return the handler for each type of object key. The import is lazy, so unrelated objects are ignored quickly."""
    from fedbucket.aggregator.rounds import STEPS

    return STEPS


@cache
def side() -> dispatch.Side:
    """Return the parent's handlers with their stores opened. This runs once per instance, when a step needs it."""
    from fedbucket.deployment.runtime.parent_side import side as open_parent_side

    return open_parent_side(os.environ)


@functions_framework.http
def on_object(request: Request) -> str:
    """Run the step that a new object triggers."""

    def read_event() -> list[ObjectCreated]:
        return from_gcs(dict(request.headers), parse_json(request.get_data()))

    dispatch.on_object("gs", read_event, steps, side)
    return "done"


@functions_framework.http
def on_timer(_: Request) -> str:
    """Run the sweep, which repeats any step whose event was lost."""
    dispatch.on_timer(side)
    return "swept"
