"""A repeatable `os.urandom` for the tests and for every Python process that they start.

The product takes no seed for its noise, so chance would decide any test of a private result. Python imports this module
at start-up, because `tests.support.seeded` puts its folder on PYTHONPATH.

A draw is a hash of the test's seed, the caller, the size, the client and the number of such draws so far. That number
is kept in a file, so no two processes draw the same bytes, and it does not matter which worker serves which client.
"""

import gc
import os
import posix
import sys

STREAM = "FEDBUCKET_TEST_STREAM"  # the variable with the running test's seed; without it, draws are truly random
COUNTERS = "FEDBUCKET_TEST_COUNTERS"  # the prefix of the counting files' paths
# If this variable is set, only the size and order of draws matter, so moving code to another module changes no draw.
ANY_CALLER = "FEDBUCKET_TEST_ANY_CALLER"

# A pytest worker imports this module under two names, and by the second import `os.urandom` is already replaced.
_system_urandom = posix.urandom


def draw(size, /):
    """Return repeatable bytes if the caller is fedbucket or a test, and true random bytes to any other library."""
    caller = sys._getframe(1)
    module = caller.f_globals.get("__name__", "")
    if STREAM not in os.environ or not module.startswith(("fedbucket.", "tests.")):
        return _system_urandom(size)
    from hashlib import shake_128

    if ANY_CALLER in os.environ:
        origin = str(size)
    else:
        origin = f"{module}/{size}/{_find_client(caller)}"
    key = shake_128(f"{os.environ[STREAM]}/{origin}".encode()).hexdigest(16)
    try:
        number = _count(os.environ[COUNTERS] + key)
    except OSError:  # the counter is not writable, for example because the process runs as another user
        return _system_urandom(size)
    return shake_128(f"{key}/{number}".encode()).digest(size)


def _find_client(frame):
    """Return the ID of the client whose handler is on the call stack, or "" if there is none."""
    while frame is not None:
        if frame.f_globals.get("__name__") == "fedbucket.client.rounds" and "client" in frame.f_locals:
            return frame.f_locals["client"].settings.id
        frame = frame.f_back
    return ""


def _count(path):
    """Increment a counter that all processes share, and return its value. The counter is the length of a file."""
    with open(path, "ab", buffering=0) as file:  # noqa: PTH123 - pathlib would slow every start-up
        file.write(b".")
        return file.tell()


os.urandom = draw
gc.set_threshold(20_000)  # for speed: at the default of 700, garbage collection takes a sixth of a large import's time
