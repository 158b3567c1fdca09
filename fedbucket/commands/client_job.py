"""`fedbucket client job`: taking part as a job of a cloud."""

import os
import tempfile
import time
from functools import cache, partial
from pathlib import Path

import click

from fedbucket.commands.terminal import heed_sigterm
from fedbucket.deployment.client_side import job
from fedbucket.deployment.job_polling import JobPolling
from fedbucket.exchange.endings import PAUSED
from fedbucket.exchange.errors import TrainingPaused
from fedbucket.exchange.triggers import logs
from fedbucket.exchange.triggers.dispatch import on_timer


@click.command(name="job")
def command() -> None:
    """Answer rounds as a container job, while a study progresses.

    This is the image's entry point. FEDBUCKET_CLIENT holds the text of a client.toml, and the task is in the working
    directory. Logs have the format of the cloud functions. Exits with 0, with 75 if SIGTERM paused training at a
    checkpoint, or with 1 if anything failed.

    FEDBUCKET_POLL_SECONDS limits the polling. Its default is 1800 in a cloud's job, and elsewhere 0, for one poll.
    """
    logs.log_as_json()
    is_shutting_down = heed_sigterm()
    polling = JobPolling(os.environ, time.monotonic, time.sleep)
    with tempfile.TemporaryDirectory() as data:
        side = cache(partial(job, os.environ, Path.cwd(), Path(data), is_shutting_down, polling.observe))
        try:
            polling.run(partial(on_timer, side), is_shutting_down)
        except TrainingPaused:
            raise SystemExit(PAUSED) from None
