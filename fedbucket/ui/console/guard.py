"""The console's access control.

At its start, the console prints a link with a secret. Opening the link sets a session cookie. Every later request needs
that cookie and an expected Host header. A request that changes something also needs the right Origin and CSRF token.
"""

import hmac
from collections.abc import Callable
from urllib.parse import urlsplit

from flask import Flask, abort, g, redirect, request
from werkzeug.wrappers import Response

from fedbucket.loopback import is_loopback_host
from fedbucket.protocol.errors import SettingsError

COOKIE = "fedbucket-console"
_BASE_POLICY = "default-src 'none'; base-uri 'none'; frame-ancestors 'none'; "
_PAGE_POLICY = _BASE_POLICY + "form-action 'self'; style-src 'self'; script-src 'self'; connect-src 'self'"
_DOCUMENT_POLICY = _BASE_POLICY + "form-action 'none'; style-src 'unsafe-inline'"  # a report has its styles inline
_HEADERS = {
    "Cache-Control": "no-store",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "same-origin",  # with no-referrer, a form's Origin would be null
    "X-Content-Type-Options": "nosniff",
}
_USE_LINK = "Open the link that the console printed when it started. Each start makes a new link."


class Guard:
    """The secrets of one start of the console, and the checks of each request.

    Args:
        make_token: returns unguessable URL-safe text for a number of bytes, as `secrets.token_urlsafe` does.
        origin: where the site's own proxy serves the console, such as https://console.example.org.

    Attributes:
        prefix: a random path under which all pages are served. Browsers send a cookie to every port of a host, so
            only this path keeps the cookie from reaching another user's server on the same machine.
    """

    def __init__(self, make_token: Callable[[int], str], origin: str | None = None) -> None:
        self.origin = _parse_origin(origin) if origin else None
        self.secret = make_token(32)
        self.csrf_token = make_token(32)
        self._session = make_token(32)
        self.prefix = f"/{make_token(12)}"
        self._make_token = make_token
        self._single_use_secrets: list[str] = []

    def issue_single_use_secret(self) -> str:
        """Return a secret to open the browser with. It works only once, because other users can read command lines."""
        secret = self._make_token(32)
        self._single_use_secrets.append(secret)
        return secret

    def protect(self, app: Flask) -> None:
        """Check every request to `app`, and add the security headers to every response."""
        app.before_request(self._check_request)
        app.after_request(_add_headers)

    def _check_request(self) -> Response | None:
        """Abort with 403 unless the Host, the cookie, the Origin and, for a change, the CSRF token are right.

        Return None to let Flask serve the request. The console's link instead gets a redirect that sets the cookie.
        """
        expected_origin = self._find_expected_origin()
        if expected_origin is None:
            abort(403, "The console does not answer under this host name. Behind a proxy, start it with --origin.")
        if request.path == "/" and request.method == "GET":
            return self._exchange_secret(is_secure=expected_origin.startswith("https:"))
        if not _is_equal(request.cookies.get(COOKIE, ""), self._session):
            abort(403, _USE_LINK)
        g.is_admitted = True  # lets layout.html show its links, which reveal the secret path

        is_read = request.method in {"GET", "HEAD"}
        origin = request.headers.get("Origin")
        if is_read and origin is None:
            return None  # browsers send no Origin when they follow a link
        if origin != expected_origin:
            abort(403, "The request came from another web site. Nothing was changed.")
        if not is_read and not _is_equal(request.form.get("csrf", ""), self.csrf_token):
            abort(403, "The form did not come from this console. Nothing was changed.")
        return None

    def _find_expected_origin(self) -> str | None:
        """Return the origin allowed for the request's Host. An unknown host gets None, which stops DNS rebinding."""
        host = request.headers.get("Host", "").lower()
        if self.origin and host == urlsplit(self.origin).netloc:
            return self.origin
        if is_loopback_host(host):
            return f"http://{host}"
        return None

    def _exchange_secret(self, *, is_secure: bool) -> Response:
        """Check the link's secret, set the session cookie, and redirect to the overview."""
        candidate = request.args.get("secret", "")
        if any(_is_equal(candidate, secret) for secret in self._single_use_secrets):
            self._single_use_secrets.clear()
        elif not _is_equal(candidate, self.secret):
            abort(403, _USE_LINK)
        response = redirect(f"{self.prefix}/", 303)
        response.set_cookie(COOKIE, self._session, path=self.prefix, httponly=True, samesite="Lax", secure=is_secure)
        return response


def _parse_origin(origin: str) -> str:
    parts = urlsplit(origin.lower())
    has_other_parts = parts.username or parts.path.strip("/") or parts.query
    if parts.scheme != "https" or not parts.hostname or has_other_parts:
        raise SettingsError("--origin", [f"expected https://HOST or https://HOST:PORT, got {origin!r}"])
    return f"https://{parts.netloc.removesuffix(':443')}"


def _is_equal(candidate: str, expected: str) -> bool:
    return hmac.compare_digest(candidate.encode(errors="replace"), expected.encode())


def _add_headers(response: Response) -> Response:
    response.headers.update(_HEADERS)
    response.headers["Content-Security-Policy"] = _PAGE_POLICY
    if g.get("is_document"):  # pages.py sets this for a self-contained page, such as a report
        response.headers["Content-Security-Policy"] = _DOCUMENT_POLICY
        # live.js normally patches new content into the open page, which keeps that page's policy. This header makes it
        # reload instead, so that the report's inline styles are allowed.
        response.headers["Fedbucket-Document"] = "yes"
    return response
