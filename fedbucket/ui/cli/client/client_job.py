"""`fedbucket client job`: take part from a container job in a cloud."""

import logging
import os
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from pathlib import Path

import click

from fedbucket.deployment.runtime.client_side import job
from fedbucket.deployment.runtime.job_polling import JobPolling
from fedbucket.deployment.runtime.torchrun import Launch, find_launch, join_ranks, serve_rank_zero
from fedbucket.learners.ranks import Ranks
from fedbucket.protocol.endings import PAUSED
from fedbucket.protocol.errors import FedbucketError, SettingsError, TrainingPaused
from fedbucket.protocol.settings import client_from_environment
from fedbucket.protocol.triggers import logs
from fedbucket.protocol.triggers.dispatch import Side, on_timer
from fedbucket.scratch import scratch_root, temporary_folder
from fedbucket.ui.cli.signals import ENDING_SIGNALS, handle_signal
from fedbucket.ui.cli.terminal import EXIT_INTERRUPTED, plain_errors, watch_for_shutdown

log = logging.getLogger(__name__)


@click.command(name="job")
def command() -> None:
    """Answer rounds as a container job, while a study progresses.

    This is the image's entry point. FEDBUCKET_CLIENT holds the text of a client.toml, and the task is in the working
    directory. Logs have the format of the cloud functions. Exits with 0, with 75 if SIGTERM paused training at a
    checkpoint, or with 1 if anything failed. A failing study does not hold up the others.

    FEDBUCKET_POLL_SECONDS limits the polling. Its default is 1800 in a cloud's job, and elsewhere 0, for one poll.

    Under torchrun, the ranks divide the examples of private PyTorch rounds. Rank 0 alone adds noise, charges and
    uploads, and computes all other studies.
    """
    logs.log_as_json()
    with plain_errors():
        launch = find_launch(os.environ)
    if launch is None:  # not started by torchrun
        _answer_rounds(is_shutting_down=watch_for_shutdown())
    else:
        _run_rank(launch)


def _run_rank(launch: Launch) -> None:
    """Run one process under torchrun. Rank 0 answers the rounds, and the other ranks compute gradient sums for it."""
    try:
        settings = client_from_environment(os.environ)
        ranks = join_ranks(launch, settings, os.environ)
        if launch.rank != 0:
            # Ignore signals: torchrun signals all ranks at once, and rank 0 needs the others until its next checkpoint.
            for signal_number in ENDING_SIGNALS:
                handle_signal(signal_number, lambda *_: None)
            with _open_downloads() as downloads:
                serve_rank_zero(ranks, launch, settings, Path.cwd(), downloads)
            return
    except FedbucketError as error:
        fields = {"outcome": "failed"}
        log.error("rank %d failed: %s: %s", launch.rank, type(error).__name__, error, extra={"fields": fields})
        raise SystemExit(1) from None
    # Only rank 0 gets here. It shuts down on SIGTERM, or once another rank is lost (`is_broken`).
    has_sigterm = watch_for_shutdown()
    try:
        _answer_rounds(is_shutting_down=lambda: has_sigterm() or ranks.is_broken, ranks=ranks)
    finally:
        ranks.dismiss()  # tells the other ranks to stop


def _answer_rounds(is_shutting_down: Callable[[], bool], ranks: Ranks | None = None) -> None:
    """Poll and answer for as long as the job should run. A pause or a failure raises SystemExit with its status."""
    with plain_errors():
        polling = JobPolling(os.environ, time.monotonic, time.sleep)
    with _open_downloads() as downloads:

        @cache  # all polls share one client
        def open_handlers() -> Side:
            return job(
                os.environ, Path.cwd(), downloads, is_shutting_down, polling.observe, ranks, polling.expect_start
            )

        try:
            # Each poll runs the same sweep that a timer triggers in a cloud function.
            polling.run(partial(on_timer, open_handlers), is_shutting_down)
        except TrainingPaused:
            raise SystemExit(PAUSED) from None
        except KeyboardInterrupt:  # after SIGTERM or SIGHUP, that signal's status replaces this one
            raise SystemExit(EXIT_INTERRUPTED) from None
        except (FedbucketError, ExceptionGroup) as error:
            if isinstance(error, ExceptionGroup):
                _, unexpected_errors = error.split(FedbucketError)
                if unexpected_errors is not None:
                    raise  # a bug needs its traceback
            raise SystemExit(1) from None  # the sweep has logged the error


@contextmanager
def _open_downloads() -> Iterator[Path]:
    """Yield a temporary folder for downloaded data. It is on the scratch disk, which also holds large tables."""
    try:
        configured = client_from_environment(os.environ).scratch
    except SettingsError:  # the first poll reports it, in the format of the logs
        configured = None
    with ExitStack() as stack:
        with plain_errors():  # only for creating the folder, and not for the caller's block
            folder = stack.enter_context(temporary_folder(scratch_root(configured)))
        yield folder
