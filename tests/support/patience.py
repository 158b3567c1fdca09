"""The suite's timeout, and a helper that waits for a condition."""

import time
from collections.abc import Callable

WAIT_TIMEOUT = 600.0  # seconds; long enough for a busy machine, so that only a broken test reaches it


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + WAIT_TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, "the condition was not met in time"
        time.sleep(0.01)
