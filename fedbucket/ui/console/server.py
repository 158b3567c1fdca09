"""The console's server, on the loopback interface only."""

import logging
import secrets
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from threading import Event, Thread
from typing import Any

from waitress import wasyncore
from waitress.channel import HTTPChannel
from waitress.server import create_server

from fedbucket.protocol.errors import FedbucketError
from fedbucket.ui.console.app import create_app
from fedbucket.ui.console.guard import Guard

_LOOPBACK = "127.0.0.1"
# The server itself refuses a longer request unread, and without a page. A shorter one gets the console's explanation.
LONGEST_REQUEST = 500 * 10**6  # bytes
_TICK_SECONDS = 0.2  # how often the server checks whether it should stop


@dataclass(frozen=True)
class Console:
    """A running console."""

    address: tuple[str, int]
    guard: Guard

    @property
    def link(self) -> str:
        """The link with the secret, on this machine."""
        return self._link_with(self.guard.secret)

    def issue_single_use_link(self) -> str:
        """Return a link that admits one browser once."""
        return self._link_with(self.guard.issue_single_use_secret())

    def _link_with(self, secret: str) -> str:
        host, port = self.address
        return f"http://{host}:{port}/?secret={secret}"


@contextmanager
def serve_console(source: str, port: int = 0, origin: str | None = None) -> Iterator[Console]:
    """Serve the console of a client.toml or a parent URL in threads, while the block runs.

    Args:
        port: the port to listen on; 0 takes a free one.
        origin: the https address under which the site's own proxy serves the console.

    Example:
        with serve_console("client.toml") as console:
            print(console.link)
    """
    guard = Guard(secrets.token_urlsafe, origin)
    app = create_app(source, guard)
    try:
        listener = socket.create_server((_LOOPBACK, port))
    except OSError as error:
        raise FedbucketError(f"the console cannot listen on port {port}: choose another one ({error})") from error
    logging.getLogger("waitress.queue").setLevel(logging.ERROR)  # it warns whenever a request waits for a thread
    channels: dict[int, Any] = {}  # waitress registers its open sockets here, by file descriptor
    # With `ident=None`, responses have no Server header.
    server = create_server(app, map=channels, sockets=[listener], max_request_body_size=LONGEST_REQUEST, ident=None)
    stopping = Event()

    def answer_requests() -> None:
        while not stopping.is_set():
            wasyncore.loop(_TICK_SECONDS, use_poll=True, map=channels, count=1)

    thread = Thread(target=answer_requests, daemon=True)
    thread.start()
    try:
        yield Console(listener.getsockname(), guard)
    finally:
        stopping.set()
        thread.join()
        server.task_dispatcher.shutdown()
        for channel in list(channels.values()):
            if isinstance(channel, HTTPChannel):
                channel.handle_close()  # unlike `close`, this also closes the temporary file of a large page
        wasyncore.close_all(channels)
