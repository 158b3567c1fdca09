"""Shared argument types, error reporting and SIGTERM handling of the commands."""

import json
import logging
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Event
from types import FrameType
from typing import Any

import click

from fedbucket.extras import wrap_user_errors
from fedbucket.learners.built_in import BUILT_IN
from fedbucket.protocol.errors import FedbucketError
from fedbucket.protocol.stores.urls import in_bucket
from fedbucket.protocol.visible import escape_invisible, is_visible
from fedbucket.ui.cli.signals import handle_signal, ignore_further_signals

FILE = click.Path(exists=True, dir_okay=False, path_type=Path)


class TaskFile(click.Path):
    """The path of a task's module or folder. The name of a built-in task is converted to the path of its file."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if str(value) in BUILT_IN:
            return BUILT_IN[str(value)]
        return super().convert(value, param, ctx)


class TableSource(click.Path):
    """A table file or a folder of shards, as a Path; or the URL of an object or a prefix in a bucket, as a string."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if in_bucket(str(value)):
            return value
        return super().convert(value, param, ctx)


TABLE = TableSource(exists=True, path_type=Path)
TASK = TaskFile(exists=True, path_type=Path)
INIT_HELP = "Initial weights: a safetensors or .npz file, or the folder of a PEFT adapter."
INIT = click.option("--init", type=click.Path(exists=True, path_type=Path), help=INIT_HELP)
UNTIL = click.option(
    "--until", metavar="STUDY", help="In a consortium: exit when this study has ended, with its status."
)

_TERMINATING = (
    "terminating: training saves a checkpoint at its next step, but a task's own train() will restart; "
    "send the signal again to exit now"
)
_EXIT_INTERRUPTED = 130  # the shell's exit status after Ctrl-C


@contextmanager
def plain_errors(extra: str | None = None, after: str = "rerun the command to resume") -> Iterator[None]:
    """Report an expected error as a message with exit status 1. Only a bug gets a traceback.

    Args:
        extra: the optional extra that the command needs, if any. Missing libraries are reported before the block runs.
        after: the advice to print after Ctrl-C.
    """
    try:
        with wrap_user_errors(extra):
            yield
    except FedbucketError as error:
        raise click.ClickException(escape_invisible(str(error))) from error
    except KeyboardInterrupt:
        ignore_further_signals()
        with suppress(OSError):  # the terminal may have closed
            click.echo(f"\ninterrupted; {after}", err=True)
        raise SystemExit(_EXIT_INTERRUPTED) from None


def watch_for_shutdown() -> Callable[[], bool]:
    """Return a function that reports whether SIGTERM or SIGHUP has arrived, so that training can save a checkpoint.

    A second SIGTERM goes to the earlier handler. A second SIGHUP does nothing, because a closing terminal sends two.
    """
    has_arrived = Event()
    earlier_handler = signal.getsignal(signal.SIGTERM)

    def on_sigterm(_signal: int, _frame: FrameType | None) -> None:
        has_arrived.set()
        signal.signal(signal.SIGTERM, earlier_handler)
        with suppress(RuntimeError, OSError):  # another write was interrupted, or the terminal has closed
            click.echo(_TERMINATING, err=True)

    handle_signal(signal.SIGTERM, on_sigterm)
    if hasattr(signal, "SIGHUP"):  # Windows lacks it
        handle_signal(signal.SIGHUP, lambda *_: has_arrived.set())
    return has_arrived.is_set


def is_interactive() -> bool:
    """Return whether a person at a terminal can see a question and answer it."""
    return sys.stdin.isatty() and sys.stdout.isatty()


def format_readable_json(content: object) -> str:
    """Return indented JSON. Characters outside ASCII are escaped only if some of them would be invisible."""
    text = json.dumps(content, indent=2, ensure_ascii=False)
    if is_visible(text):
        return text
    return json.dumps(content, indent=2)


class _EscapingFormatter(logging.Formatter):
    """Escapes control characters, because a message may quote another party's text."""

    def format(self, record: logging.LogRecord) -> str:
        return escape_invisible(super().format(record))


def log_to_terminal() -> None:
    """Print fedbucket's log on standard error, with the time of each line."""
    handler = logging.StreamHandler()
    handler.setFormatter(_EscapingFormatter("%(asctime)s %(message)s"))
    logging.basicConfig(handlers=[handler])
    logging.getLogger("fedbucket").setLevel(logging.INFO)
