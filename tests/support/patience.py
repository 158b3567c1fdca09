"""How long a test waits for what must happen."""

import time
from collections.abc import Callable

PATIENCE = 600.0  # seconds; a busy machine takes a part of it, and only a test that is broken waits so long


def until(true: Callable[[], object]) -> None:
    end = time.monotonic() + PATIENCE
    while not true():
        assert time.monotonic() < end, "it did not happen"
        time.sleep(0.01)
