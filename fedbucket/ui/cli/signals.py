"""How commands end on signals. Only commands install handlers, and a signal that is ignored stays ignored."""

import atexit
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType

# Windows has no SIGHUP, and only Windows has SIGBREAK, for Ctrl-Break.
ENDING_SIGNALS = [number for number in signal.Signals if number.name in ("SIGINT", "SIGTERM", "SIGHUP", "SIGBREAK")]
_SIGNAL_EXIT_OFFSET = 128  # a shell reports this plus the number of the signal that ended a program


def handle_signal(number: int, handler: Callable[[int, FrameType | None], object]) -> None:
    """Install a handler, unless the signal is ignored, as SIGHUP is under `nohup`."""
    if signal.getsignal(number) != signal.SIG_IGN:
        signal.signal(number, handler)


@contextmanager
def unwinding_on_signals(exits_like_ctrl_c: bool) -> Iterator[None]:
    """Raise KeyboardInterrupt on SIGTERM and SIGHUP too, so that temporary copies of private data get deleted.

    Args:
        exits_like_ctrl_c: after such a signal, exit with the status that the command has after Ctrl-C. Otherwise the
            status is 143 for SIGTERM and 129 for SIGHUP.
    """
    if threading.current_thread() is not threading.main_thread():
        yield  # the signals belong to the program that started this thread
        return
    process = os.getpid()
    received: list[int] = []

    def interrupt(number: int, _frame: FrameType | None) -> None:
        if os.getpid() != process:  # a forked child must not run the clean-up of the process that forked it
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
        elif not _is_unwinding():  # a closing terminal sends SIGHUP twice, and the second must not stop the clean-up
            received.append(number)
            raise KeyboardInterrupt

    earlier_handlers = {number: signal.getsignal(number) for number in ENDING_SIGNALS}
    for number in set(ENDING_SIGNALS) - {signal.SIGINT}:
        if earlier_handlers[number] == signal.SIG_DFL:
            signal.signal(number, interrupt)
    try:
        yield
    finally:
        for number, handler in earlier_handlers.items():
            signal.signal(number, handler)
        if received and not exits_like_ctrl_c:
            raise SystemExit(_SIGNAL_EXIT_OFFSET + received[0])


def ignore_further_signals() -> None:
    """Ignore further signals while a command exits, so that they cannot interrupt its clean-up or change its status."""
    for number in ENDING_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
        # `unwinding_on_signals` restores the earlier handlers, so ignore the signal again when Python exits.
        atexit.register(signal.signal, number, signal.SIG_IGN)


def _is_unwinding() -> bool:
    """Return whether a KeyboardInterrupt is being handled, possibly as the context of another exception."""
    error = sys.exception()
    while error is not None:
        if isinstance(error, KeyboardInterrupt):
            return True
        error = error.__context__
    return False
