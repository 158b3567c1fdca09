"""A loopback HTTP server in front of an emulator, which imitates a real store's rules or a slow link."""

import http.client
import re
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread

import pytest

from tests.support.servers import emulators
from tests.support.stores.behind import open_with_sdk

BLOCK = 2**16  # the number of bytes of a body that are transferred between two pauses


@dataclass
class Request:
    method: str
    path: str
    headers: dict[str, str]  # by lower-case name; a rule may edit them
    body: bytes


@dataclass
class FilteringProxy:
    """The behaviour of a proxy, which a test can change, and its log.

    Attributes:
        url: the URL of the bucket behind the proxy.
        rule: returns (status, error code) to refuse a request, or None to forward it.
        pause: the seconds to wait after each block of a body.
        requests: the method and the path of every request so far.
    """

    url: str
    rule: Callable[[Request], tuple[int, str] | None] = lambda request: None
    pause: float = 0.0
    requests: list[tuple[str, str]] = field(default_factory=list)


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def read_body(self):
        body = bytearray()
        length = int(self.headers.get("Content-Length") or 0)
        while len(body) < length:
            block = self.rfile.read(min(BLOCK, length - len(body)))
            if not block:
                raise ConnectionError
            body += block
            time.sleep(self.server.proxy.pause)
        return bytes(body)

    def do_GET(self):
        proxy = self.server.proxy
        body = self.read_body()
        headers = {name.lower(): value for name, value in self.headers.items()}
        headers.pop("expect", None)  # this server has already answered "Expect: 100-continue"
        request = Request(self.command, self.path, headers, body)
        proxy.requests.append((request.method, request.path))
        refusal = proxy.rule(request)
        if refusal:
            status, response_headers, data = self.refuse(*refusal)
        else:
            status, response_headers, data = self.forward(request)

        self.send_response_only(status)
        for name, value in response_headers:
            self.send_header(name, value)
        self.end_headers()
        for offset in range(0, len(data), BLOCK):
            self.wfile.write(data[offset : offset + BLOCK])
            time.sleep(proxy.pause)

    do_HEAD = do_POST = do_PUT = do_DELETE = do_GET  # noqa: N815 - the library's names

    def refuse(self, status, code):
        if self.command == "HEAD":
            data = b""
        else:
            data = f"<Error><Code>{code}</Code></Error>".encode()
        return status, [("x-ms-error-code", code), ("Content-Length", str(len(data)))], data

    def forward(self, request):
        connection = http.client.HTTPConnection(self.server.upstream)
        connection.request(request.method, request.path, request.body, request.headers)
        response = connection.getresponse()
        data = response.read()
        connection.close()
        # `read` has joined any chunks, so the body is sent on with a length instead of a transfer encoding.
        headers = [(name, value) for name, value in response.getheaders() if name.lower() != "transfer-encoding"]
        if response.getheader("Content-Length") is None:
            headers.append(("Content-Length", str(len(data))))
        return response.status, headers, data

    def log_message(self, *_):
        pass


class Server(ThreadingHTTPServer):
    def server_bind(self):
        # With a large receive buffer, the sender would not notice that the proxy reads slowly.
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BLOCK)
        super().server_bind()

    def handle_error(self, *_):
        pass


@contextmanager
def bucket_behind_proxy(cloud: str) -> Iterator[FilteringProxy]:
    """Create a bucket in a cloud's emulator, and route this process's requests through a proxy."""
    with emulators.running(cloud) as url, Server(("127.0.0.1", 0), Handler) as server:
        open_with_sdk(url).make()
        environment = emulators.environment(cloud)
        (server.upstream,) = re.findall(r"http://([\d.]+:\d+)", " ".join(environment.values()))
        server.proxy = FilteringProxy(url)
        thread = Thread(target=server.serve_forever, kwargs={"poll_interval": 0.02})
        thread.start()
        try:
            with pytest.MonkeyPatch.context() as patch:
                for name, value in environment.items():
                    patch.setenv(name, value.replace(server.upstream, f"127.0.0.1:{server.server_port}"))
                yield server.proxy
        finally:
            server.shutdown()
            thread.join()
