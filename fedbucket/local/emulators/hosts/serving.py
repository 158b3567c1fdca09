"""The main loop of an emulator's process, and the secret that keeps the machine's other users out."""

import hmac
import os
import sys
from socketserver import TCPServer
from threading import Thread

SECRET = "FEDBUCKET_EMULATOR_SECRET"  # a variable of the environment, because other users can read a command line
USER = "emulator"  # the user name beside the secret, in a URL
WITHOUT_SECRET = "Expected the emulator's secret: use the variables in the run's environment.sh"


def read_secret() -> str:
    """Return the secret that this process demands of every request; empty if it demands none."""
    return os.environ.get(SECRET, "")


def is_equal(given: str, expected: str) -> bool:
    """Compare a request's credential, in a time that does not show how much of it is right."""
    return hmac.compare_digest(given.encode(), expected.encode())


def serve(server: TCPServer) -> None:
    """Serve until standard input ends."""
    Thread(target=server.serve_forever, daemon=True).start()
    sys.stdin.read()
