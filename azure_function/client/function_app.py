"""A client on Azure. Event Grid and a queue call `on_object` for each new inbox object; a timer calls `on_timer`."""

import os
from contextlib import suppress
from functools import cache
from pathlib import Path
from tempfile import gettempdir
from typing import Any

import azure.functions as func

from fedbucket.protocol.errors import TrainingPaused
from fedbucket.protocol.triggers import dispatch, logs
from fedbucket.protocol.triggers.events import ObjectCreated, from_event_grid, parse_json
from fedbucket.protocol.triggers.steps import Steps

logs.log_as_json()
os.environ.setdefault("HF_HOME", str(Path(gettempdir()) / "huggingface"))  # the only folder that is surely writable
app = func.FunctionApp()


def steps() -> Steps[Any]:
    """Return the handler for each type of object key. The import is lazy, so unrelated objects are ignored quickly."""
    from fedbucket.client.rounds import STEPS

    return STEPS


@cache
def side() -> dispatch.Side:
    """Return the client's handlers with their stores opened. This runs once per instance, when a step needs it."""
    from fedbucket.deployment.runtime import client_side

    return client_side.side(os.environ, Path(__file__).parent, Path(gettempdir()) / "data")


@app.queue_trigger(arg_name="message", queue_name="%FEDBUCKET_QUEUE%", connection="FEDBUCKET_QUEUE_CONNECTION")
@app.queue_output(arg_name="again", queue_name="%FEDBUCKET_QUEUE%", connection="FEDBUCKET_QUEUE_CONNECTION")
def on_object(message: func.QueueMessage, again: func.Out[str]) -> None:
    """Run the step that a new object triggers.

    If training pauses before the function's time limit, enqueue a copy of the message, so that a new call resumes
    training. The copy starts a new delivery count, so pauses do not use up the queue's retries.
    """

    def read_events() -> list[ObjectCreated]:
        delivery = parse_json(message.get_body())
        return from_event_grid(delivery)

    try:
        dispatch.on_object("az", read_events, steps, side)
    except TrainingPaused:
        again.set(message.get_body().decode())


@app.timer_trigger(arg_name="timer", schedule="%FEDBUCKET_TIMER%")
@app.retry(strategy="fixed_delay", max_retry_count="3", delay_interval="00:00:30")
def on_timer(timer: func.TimerRequest) -> None:
    """Run the sweep, which repeats any step whose event was lost. A later sweep resumes paused training."""
    with suppress(TrainingPaused):
        dispatch.on_timer(side)
