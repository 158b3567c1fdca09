"""Choose a loopback port, and wait until a process listens on it."""

import random
import socket
import subprocess
import time

_START_TIMEOUT = 60.0  # seconds until a process must listen; on two busy cores, a start takes about 10 s
# Stay below the ephemeral ports. An outgoing connection could otherwise take a port while its process is restarting.
_PORTS = range(20_000, 32_000)


def free_port() -> int:
    """Return a loopback port on which nothing listens."""
    while True:
        port = random.SystemRandom().choice(_PORTS)
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
            return port


def wait_for(process: "subprocess.Popen[bytes]", port: int, name: str) -> None:
    """Return once `process` accepts connections on `port`.

    Raises:
        RuntimeError: the process exited, or did not listen within a minute.
    """
    deadline = time.monotonic() + _START_TIMEOUT
    while time.monotonic() < deadline and process.poll() is None:
        try:
            socket.create_connection(("127.0.0.1", port), timeout=1).close()
            return
        except OSError:
            time.sleep(0.02)
    raise RuntimeError(f"{name} did not start")
