"""The parent on Azure.

Event Grid queues a message for each new object, which triggers `on_object`. A timer triggers `on_timer`.
"""

import os
from functools import cache
from typing import Any

import azure.functions as func

from fedbucket.protocol.triggers import dispatch, logs
from fedbucket.protocol.triggers.events import ObjectCreated, from_event_grid, parse_json
from fedbucket.protocol.triggers.steps import Steps

logs.log_as_json()
app = func.FunctionApp()


def steps() -> Steps[Any]:
    """Return the handler for each type of object key. The import is lazy, so unrelated objects are ignored quickly."""
    from fedbucket.aggregator.rounds import STEPS

    return STEPS


@cache
def side() -> dispatch.Side:
    """Return the parent's handlers with their stores opened. This runs once per instance, when a step needs it."""
    from fedbucket.deployment.runtime.parent_side import side as open_parent_side

    return open_parent_side(os.environ)


@app.queue_trigger(arg_name="message", queue_name="%FEDBUCKET_QUEUE%", connection="FEDBUCKET_QUEUE_CONNECTION")
def on_object(message: func.QueueMessage) -> None:
    """Run the step that a new object triggers."""

    def read_events() -> list[ObjectCreated]:
        delivery = parse_json(message.get_body())
        return from_event_grid(delivery)

    dispatch.on_object("az", read_events, steps, side)


@app.timer_trigger(arg_name="timer", schedule="%FEDBUCKET_TIMER%")
@app.retry(strategy="fixed_delay", max_retry_count="3", delay_interval="00:00:30")
def on_timer(timer: func.TimerRequest) -> None:
    """Run the sweep, which repeats any step whose event was lost."""
    dispatch.on_timer(side)
