"""A proxy on the loopback interface that delays and records one party's requests to a storage emulator."""

import re
import time
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import partial
from http import HTTPStatus
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler
from threading import Thread
from typing import Any
from urllib.parse import parse_qsl, unquote, urlsplit

from fedbucket.local.emulators.stores.gcs_requests import target_of
from fedbucket.local.emulators.stores.processes import ACCOUNT
from fedbucket.loopback import LoopbackServer
from fedbucket.protocol import keys

_ADDRESS = re.compile(r"127\.0\.0\.1:\d+")
_CONNECTION_HEADERS = {"connection", "keep-alive", "transfer-encoding", "content-length"}


@dataclass(frozen=True)
class Request:
    """One HTTP request: its arrival on the monotonic clock, and its kind, such as "read Model"."""

    arrived: float
    kind: str


@contextmanager
def delaying_proxy(variables: Mapping[str, str], delay: float, requests: list[Request]) -> Iterator[dict[str, str]]:
    """Serve a proxy, and yield the environment variables that point an SDK at it.

    Args:
        variables: the environment variables that point at one emulator, either Cloud Storage or Azure.
        delay: the seconds that each request waits. Concurrent requests wait at the same time.
        requests: a list to which every request is appended.
    """
    (emulator,) = _ADDRESS.findall(" ".join(variables.values()))
    with LoopbackServer(0, partial(_Forwarder, emulator, delay, requests)) as server:
        Thread(target=server.serve_forever, kwargs={"poll_interval": 0.02}, daemon=True).start()
        proxy = f"127.0.0.1:{server.server_port}"
        try:
            yield {name: value.replace(emulator, proxy) for name, value in variables.items()}
        finally:
            server.shutdown()


class _Forwarder(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True  # Nagle's algorithm would delay small responses further

    def __init__(self, emulator: str, delay: float, requests: list[Request], *connection: Any) -> None:
        self._emulator = emulator
        self._delay = delay
        self._requests = requests
        super().__init__(*connection)

    def do_GET(self) -> None:
        arrived = time.monotonic()
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        time.sleep(self._delay)
        with closing(HTTPConnection(self._emulator)) as connection:
            connection.request(self.command, self.path, body or None, dict(self.headers))
            response = connection.getresponse()
            content = response.read()
        kind = _classify_request(self.command, self.path, body)
        if response.status == HTTPStatus.NOT_FOUND:
            kind += " (absent)"
        self._requests.append(Request(arrived, kind))

        self.send_response_only(response.status)
        for name, value in response.getheaders():
            if name.lower() not in _CONNECTION_HEADERS:
                # The Location header of an upload must point to the proxy, and not to the emulator.
                self.send_header(name, value.replace(self._emulator, self.headers["Host"]))
        # Prefer the emulator's header: a response to HEAD has no content, but states the object's size.
        self.send_header("Content-Length", response.getheader("Content-Length", str(len(content))))
        self.end_headers()
        self.wfile.write(content)

    do_HEAD = do_POST = do_PUT = do_PATCH = do_DELETE = do_GET  # noqa: N815 - the library's names


def _classify_request(method: str, target: str, body: bytes) -> str:
    """Return a request's label: the action and the key's type, such as "read Model", or "list" and the prefix."""
    url = urlsplit(target)
    query = dict(parse_qsl(url.query))
    is_azure = url.path.startswith(f"/{ACCOUNT}/")
    if is_azure:
        _, _, path_in_container = url.path.removeprefix(f"/{ACCOUNT}/").partition("/")
        key = unquote(path_in_container)
        is_download = method == "GET"
    else:
        gcs_object = target_of(url.path, query, body)
        key = ""  # a listing names no object
        if gcs_object:
            _, key, _ = gcs_object
        is_download = query.get("alt") == "media"

    if method == "DELETE":
        return f"delete {_classify_key(key)}"
    if method not in ("GET", "HEAD"):
        return f"write {_classify_key(key)}"
    if not key:
        return f"list {_hide_numbers(query.get('prefix', '/'))}"
    if is_download:
        return f"read {_classify_key(key)}"
    return f"stat {_classify_key(key)}"


def _classify_key(key: str) -> str:
    parsed = keys.parse(key)
    if parsed is None:
        return _hide_numbers(key)
    return type(parsed).__name__


def _hide_numbers(key: str) -> str:
    return re.sub(r"\d+", "N", key)
