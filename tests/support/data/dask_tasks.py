"""Functions that tests run on Dask workers."""

import os
import signal
from contextlib import suppress

import dask
from distributed import get_worker


class KillOnce:
    """Wraps the function `call`, so that its first call on any worker kills a process.

    Args:
        marker: a file that the first call creates. It holds the ID of the killed process.
        pid: the ID of the process to kill, or None for the worker that makes the call.
    """

    def __init__(self, call, marker, pid):
        self.call = call
        self.marker = marker
        self.pid = pid

    def __call__(self, item):
        victim = self.pid or os.getpid()
        with suppress(FileExistsError):
            self.marker.touch(exist_ok=False)  # raises on every call but the first
            self.marker.write_text(str(victim))
            os.kill(victim, signal.SIGKILL)
        return self.call(item)


def describe_worker(_):
    routes = dask.config.get("distributed.worker.http.routes")
    return {"pid": os.getpid(), "storage": type(get_worker().data).__name__, "routes": routes}
