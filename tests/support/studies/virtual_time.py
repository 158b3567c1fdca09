"""Let days pass at once for commands that run in this process, on folders."""

import time

from fedbucket.protocol.stores.file import FileStore


class VirtualClock:
    """The real time plus `shift` seconds, which replaces the system's clock until the test ends."""

    def __init__(self, monkeypatch):
        self.shift = 0.0
        self._real = time.time
        monkeypatch.setattr(time, "time", self)
        monkeypatch.setattr(FileStore.__init__, "__defaults__", (self,))

    def __call__(self):
        return self._real() + self.shift
