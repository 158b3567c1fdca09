"""TLS settings for Dask, with which one closed connection cannot break the others."""

import ssl
from typing import Any

from distributed import Security

_IGNORE_EOF = getattr(ssl, "OP_IGNORE_UNEXPECTED_EOF", 0)  # needed, and defined, only from OpenSSL 3


class EofTolerantSecurity(Security):
    """Treats a connection that ends without TLS's closing message as closed, since Dask never sends that message.

    OpenSSL would answer with an alert, whose write can fail. Some Python builds then raise that error on the thread's
    other connections too, which disconnects workers. Dask's messages state their length, so truncation is still found.
    """

    def get_connection_args(self, role: str) -> dict[str, Any]:
        return _tolerate_eof(super().get_connection_args(role))  # type: ignore[no-untyped-call]

    def get_listen_args(self, role: str) -> dict[str, Any]:
        return _tolerate_eof(super().get_listen_args(role))  # type: ignore[no-untyped-call]


def _tolerate_eof(arguments: dict[str, Any]) -> dict[str, Any]:
    context = arguments["ssl_context"]
    if context is not None:
        context.options |= _IGNORE_EOF
    return arguments
