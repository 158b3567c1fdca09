"""An HTTP server for programs on the same machine."""

import sys
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

FOREIGN_REQUEST = "Expected the host 127.0.0.1 or localhost, and no other origin"
_LOOPBACK_NAMES = ("127.0.0.1", "localhost")


class LoopbackServer(ThreadingHTTPServer):
    """Serves on the loopback interface, with a thread per connection. Port 0 selects a free port."""

    request_queue_size = 256

    def __init__(self, port: int, handler: Callable[..., BaseHTTPRequestHandler]) -> None:
        super().__init__(("127.0.0.1", port), handler)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Print a handler's traceback, unless its client only disconnected, as a script does when it ends."""
        if not isinstance(sys.exception(), ConnectionError):
            super().handle_error(request, client_address)


def is_loopback_host(host: str) -> bool:
    """Return whether a Host header names this machine. After DNS rebinding, a web page sends its own name instead."""
    name, _, port = host.lower().partition(":")  # any port is accepted, because a tunnel may forward from another one
    if port and not port.isdecimal():
        return False
    return name in _LOOPBACK_NAMES


def is_local_request(host: str, origin: str | None) -> bool:
    """Return whether a request's Host and Origin headers show that no page of another web site has sent it."""
    return is_loopback_host(host) and origin in (None, f"http://{host.lower()}")
