"""A fault-injecting HTTP proxy between an SDK and an emulator."""

from __future__ import annotations

import http.client
import json
import re
import time
from collections import deque
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from typing import TypeVar
from urllib.parse import urlsplit

# The fault of one request: one of the names below, or an HTTP status to return without forwarding the request.
Fault = int | str | None
REFUSED = "refused"  # the connection is dropped before the request reaches the store
LOST = "lost"  # the request succeeds, but its response is lost
CUT = "cut"  # half of the response arrives
UNRANGED = "unranged"  # the response lacks its Content-Range header
SHORT = "short"  # the store keeps and acknowledges only half of an uploaded range
DENIED = "denied"  # a conflict is reported as a missing permission to overwrite, in Google's and Azure's format
STALLED = "stalled"  # the connection is dropped after a second of silence
DELAYED = "delayed"  # the request is forwarded after a second
STATUSES = (429, 500, 503)
DROPS = (REFUSED, LOST, CUT)


class FaultyProxy:
    """The proxy.

    Attributes:
        plan: the faults of the next requests. Later requests succeed.
        always: if set, the fault of every request.
    """

    def __init__(self, upstream: str) -> None:
        self.upstream = urlsplit(upstream).netloc
        self.plan: deque[Fault] = deque()
        self.always: Fault = None
        # The server creates its own handlers, so they reach this proxy through an attribute of a new subclass.
        self.server = _Server(("127.0.0.1", 0), type("Handler", (_Handler,), {"faulty": self}))
        self.url = f"http://127.0.0.1:{self.server.server_address[1]}"

    def next(self) -> Fault:
        if self.always:
            return self.always
        return self.plan.popleft() if self.plan else None


_Proxy = TypeVar("_Proxy", bound=FaultyProxy)


class _Server(ThreadingHTTPServer):
    daemon_threads = True
    request_queue_size = 64

    def handle_error(self, *_: object) -> None:
        """Do not print a traceback when a client disconnects."""


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    wbufsize = -1  # send headers and body together, which avoids a delayed acknowledgement of 40 ms
    faulty: FaultyProxy

    def do_GET(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
        fault = self.faulty.next()
        if fault in (STALLED, DELAYED):
            time.sleep(1.0)
        if fault in (REFUSED, STALLED):
            self.close_connection = True
        elif isinstance(fault, int):
            # Azure gives the cause of a refusal in this header.
            headers = [("x-ms-error-code", "AuthenticationFailed")] if fault == 403 else []
            self._answer(fault, headers, b"")
        else:
            self._forward(body, fault)

    do_HEAD = do_POST = do_PUT = do_DELETE = do_GET  # noqa: N815 - the library's names

    def handle_expect_100(self) -> bool:
        should_continue = super().handle_expect_100()
        self.wfile.flush()  # output is buffered, but the SDK waits for "100 Continue" before it sends the body
        return should_continue

    def _forward(self, body: bytes, fault: Fault) -> None:
        headers = dict(self.headers)
        content_range = re.fullmatch(r"bytes (\d+)-\d+/(\d+)", headers.get("Content-Range", ""))
        if fault == SHORT and content_range:
            body = body[: len(body) // 2]
            begin, total = map(int, content_range.groups())
            headers["Content-Range"] = f"bytes {begin}-{begin + len(body) - 1}/{total}"
            headers["Content-Length"] = str(len(body))
        with closing(http.client.HTTPConnection(self.faulty.upstream, timeout=30)) as connection:
            connection.request(self.command, self.path, body, headers)
            with connection.getresponse() as response:
                data = response.read()
        is_cut_without_body = fault == CUT and not data
        if fault == DENIED and response.status in (409, 412):  # the object already exists
            message = "me@example does not have storage.objects.delete access to the Google Cloud Storage object."
            error_headers = [
                ("Content-Type", "application/json"),
                ("x-ms-error-code", "AuthorizationPermissionMismatch"),
            ]
            self._answer(403, error_headers, json.dumps({"error": {"code": 403, "message": message}}).encode())
        elif fault == LOST or is_cut_without_body:
            self.close_connection = True
        else:
            response_headers = response.getheaders()
            if fault == UNRANGED:
                response_headers = [
                    (name, value) for name, value in response_headers if name.lower() != "content-range"
                ]
            self._answer(response.status, response_headers, data, cut=fault == CUT)

    def _answer(self, status: int, headers: list[tuple[str, str]], data: bytes, cut: bool = False) -> None:
        self.send_response_only(status)
        length = str(len(data))
        for name, value in headers:
            if name.lower() == "content-length":
                length = value  # a response to HEAD has a length but no body
            elif name.lower() not in ("connection", "transfer-encoding"):
                self.send_header(name, value)
        self.send_header("Content-Length", length)
        self.end_headers()

        if cut:
            data = data[: len(data) // 2]
            self.close_connection = True
        self.wfile.write(data)

    def log_message(self, *_: object) -> None:
        pass


@contextmanager
def serving(proxy: _Proxy) -> Iterator[_Proxy]:
    """Run the proxy in a thread within the context."""
    thread = Thread(target=proxy.server.serve_forever, kwargs={"poll_interval": 0.02})
    thread.start()
    try:
        yield proxy
    finally:
        with suppress(OSError):
            proxy.server.shutdown()
            proxy.server.server_close()
        thread.join()


@contextmanager
def faulty_proxy(upstream: str) -> Iterator[FaultyProxy]:
    with serving(FaultyProxy(upstream)) as proxy:
        yield proxy
