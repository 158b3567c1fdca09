"""moto's S3, one request at a time: `python -m fedbucket.local.emulators.stores.s3 PORT`.

moto checks whether a key exists and then writes it, without a lock, so two conditional writes can both succeed. This
module adds the lock. A request's body is read before the lock is taken, so that a slow sender blocks no other request.
"""

import logging
import sys
from collections.abc import Callable, Iterable
from io import BytesIO
from threading import Lock
from typing import Any

from moto.moto_server.werkzeug_app import DomainDispatcherApplication, create_backend_app
from werkzeug.serving import make_server

from fedbucket.local.emulators.hosts.serving import WITHOUT_SECRET, is_equal, read_secret, serve
from fedbucket.loopback import FOREIGN_REQUEST, is_local_request

_Application = Callable[[dict[str, Any], Any], Iterable[bytes]]


def one_at_a_time(application: _Application) -> _Application:
    """Return the application behind a lock, so that it serves one request at a time."""
    lock = Lock()

    def locked(environment: dict[str, Any], start_response: Any) -> Iterable[bytes]:
        length = int(environment.get("CONTENT_LENGTH") or 0)
        body = environment["wsgi.input"].read(length)
        if len(body) < length:
            raise ConnectionError("the sender has disconnected, so its upload is discarded")
        environment["wsgi.input"] = BytesIO(body)
        with lock:
            return [b"".join(application(environment, start_response))]

    return locked


def with_origin_check(application: _Application) -> _Application:
    """Wrap the application so that it refuses requests from other web sites, judged by their Host and Origin."""

    def checked(environment: dict[str, Any], start_response: Any) -> Iterable[bytes]:
        if is_local_request(environment.get("HTTP_HOST", ""), environment.get("HTTP_ORIGIN")):
            return application(environment, start_response)
        start_response("403 Forbidden", [("Content-Type", "text/plain")])
        return [FOREIGN_REQUEST.encode()]

    return checked


def with_secret_check(application: _Application) -> _Application:
    """Wrap the application so that it refuses requests whose access key is not the secret, if there is one."""

    def checked(environment: dict[str, Any], start_response: Any) -> Iterable[bytes]:
        _, _, credential = environment.get("HTTP_AUTHORIZATION", "").partition("Credential=")
        access_key, _, _ = credential.partition("/")
        if not read_secret() or is_equal(access_key, read_secret()):
            return application(environment, start_response)
        start_response("403 Forbidden", [("Content-Type", "text/plain")])
        return [WITHOUT_SECRET.encode()]

    return checked


def main() -> None:
    logging.getLogger("werkzeug").setLevel(logging.CRITICAL)
    application = with_secret_check(one_at_a_time(DomainDispatcherApplication(create_backend_app)))
    serve(make_server("127.0.0.1", int(sys.argv[1]), with_origin_check(application), threaded=True))


if __name__ == "__main__":
    main()
