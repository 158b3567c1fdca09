"""The emulator's HTTP calls to cloud functions, which `Caller.break_off` can abort at any point."""

from __future__ import annotations

import socket
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from threading import RLock
from types import SimpleNamespace
from typing import Any, cast

from fedbucket.local.emulators.events.calls import Caller, Failed, Request
from fedbucket.local.emulators.hosts.functions import Host
from tests.support.patience import WAIT_TIMEOUT

ANSWER = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\n{}"


@contextmanager
def pending_call(caller: Caller) -> Iterator[tuple[socket.socket, Future[tuple[int, Failed | None]]]]:
    """Post from another thread, to a host that has read the request and not answered."""
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor(1) as executor:
        _, port = server.getsockname()
        host = cast(Host, SimpleNamespace(port=port))
        answer = executor.submit(caller.post, host, Request("/", {}, {}, timeout=WAIT_TIMEOUT))
        connection, _ = server.accept()
        with connection:
            assert connection.recv(2**16)
            yield connection, answer


def test_aborted_call_is_lost() -> None:
    caller = Caller()
    with pending_call(caller) as (_, answer):
        caller.break_off()
        assert answer.result(timeout=WAIT_TIMEOUT) == (0, "lost")  # the HTTP status is 0 if there was no response


def test_completed_call_survives_an_abort() -> None:
    caller: Any = Caller()
    caller._lock = RLock()  # held below, so that the other thread blocks just after it has read its answer
    with pending_call(caller) as (connection, answer):
        with caller._lock:
            connection.sendall(ANSWER)
            (client_socket,) = caller._open_sockets
            deadline = time.monotonic() + WAIT_TIMEOUT
            while client_socket.fileno() != -1 and time.monotonic() < deadline:
                time.sleep(0.001)
            assert client_socket.fileno() == -1  # the other thread has read the answer and closed its socket
            caller.break_off()
        assert answer.result(timeout=WAIT_TIMEOUT) == (200, None)
