"""The event router's HTTP calls to function hosts, the local processes that serve emulated cloud functions."""

import json
import socket
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException
from threading import Lock
from typing import Any, Literal

from fedbucket.local.emulators.hosts.functions import Host

Failed = Literal["raised", "lost", "nobody"]
"""How a call failed: an error status ("raised"), no response ("lost"), or a refused connection ("nobody")."""


@dataclass(frozen=True)
class Request:
    """An HTTP POST request to a host. `body` is sent as JSON, and `timeout` is in seconds."""

    path: str
    headers: Mapping[str, str]
    body: Any
    timeout: float


class Caller:
    """Makes calls from any number of threads, and can abort all of them."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._is_aborted = False
        self._open_sockets: set[socket.socket] = set()

    def post(self, host: Host, request: Request) -> tuple[int, Failed | None]:
        """Post to a host. Return the HTTP status (0 without a response) and the kind of failure (None on success)."""
        try:
            with self._connected(host, request.timeout) as connection:
                connection.request("POST", request.path, json.dumps(request.body).encode(), dict(request.headers))
                with connection.getresponse() as response:
                    response.read()
                if response.status >= 300:  # only 2xx acknowledges an event
                    return response.status, "raised"
                return response.status, None
        except ConnectionRefusedError:
            return 0, "nobody"
        except OSError, HTTPException:
            return 0, "lost"

    def break_off(self) -> None:
        """Abort all open calls, and every later one."""
        with self._lock:
            self._is_aborted = True
            for sock in self._open_sockets:
                _shut_down(sock)

    @contextmanager
    def _connected(self, host: Host, timeout: float) -> Iterator[HTTPConnection]:
        connection = HTTPConnection("127.0.0.1", host.port, timeout=timeout)
        connection.connect()
        sock: socket.socket = connection.sock
        with self._lock:
            self._open_sockets.add(sock)
            if self._is_aborted:
                _shut_down(sock)
        try:
            yield connection
        finally:
            with self._lock:
                self._open_sockets.discard(sock)
            connection.close()


def _shut_down(sock: socket.socket) -> None:
    with suppress(OSError):  # the call has just ended, or its host is gone
        sock.shutdown(socket.SHUT_RDWR)
