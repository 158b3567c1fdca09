"""Recognise and explain a cloud request that failed because of a proxy, a firewall, DNS or TLS.

No IAM permission would fix such a failure, so the cloud stores report it with a remedy of its own. An SDK's error text
is searched but never quoted, because it may hold a signed URL or the password of a proxy.
"""

import re
import socket
import ssl
from collections.abc import Iterator, Mapping
from http import HTTPStatus
from typing import Any

_PERIMETER_ID = re.compile(r"vpcServiceControlsUniqueIdentifier: ?([\w-]{1,200})", re.ASCII)
_TUNNEL_STATUS = re.compile(r"Tunnel connection failed: (\d{3})")
_STORE_HEADERS = {"x-guploader-uploadid", "x-ms-request-id", "x-ms-error-code", "x-amz-request-id", "x-amzn-requestid"}
_PROXY_ERRORS = {"ProxyError", "ProxyConnectionError"}  # the exception classes of urllib3 and requests, and of botocore
_CONNECT_TIMEOUTS = {"ConnectTimeout", "ConnectTimeoutError"}

_PERIMETER = (
    "a VPC Service Controls perimeter refused the request{identifier}: ask its administrator for an ingress or egress "
    "rule for this identity and Cloud Storage"
)
_FIREWALL = (
    "the storage account's firewall refused the request (AuthorizationFailure): ask its owner to admit this address or "
    "subnet in the account's network rules, or use its private endpoint"
)
PROXY_LOGIN = "the proxy requires a login (407): set HTTPS_PROXY=http://USER:PASSWORD@HOST:PORT"
PROXY_BLOCK = "a proxy or web filter blocked the request: ask its administrator to allow the storage and login hosts"
_PROXY_DOWN = "the proxy is unreachable, or cannot reach the store: check HTTPS_PROXY and NO_PROXY"
_CERTIFICATE = (
    "the server's TLS certificate is not trusted ({reason}): if your network inspects TLS, set REQUESTS_CA_BUNDLE and "
    "AWS_CA_BUNDLE to a file that includes its root certificate. Otherwise check the endpoint and this machine's clock"
)
_STRICT_CERTIFICATE = (
    "a TLS certificate fails Python's strict check ({reason}), as some from TLS inspection do: ask your network's "
    "administrator for certificates that conform to RFC 5280, or to exempt the storage and login hosts. Keep the root "
    "certificate in REQUESTS_CA_BUNDLE and AWS_CA_BUNDLE"
)
# OpenSSL's codes of the errors that only VERIFY_X509_STRICT raises, such as X509_V_ERR_CA_BCONS_NOT_CRITICAL (89).
_STRICT_VERIFY_CODES = range(80, 94)
_UNKNOWN_HOST = (
    "the host name was not found in DNS: check the bucket's URL, and set HTTPS_PROXY if your network needs a proxy"
)
_NO_ROUTE = (
    "no connection was accepted: check that your own server or emulator is running, check the endpoint and the "
    "firewall, or set HTTPS_PROXY if you need a proxy"
)


def reject_proxy_page(status: int, headers: Mapping[str, str]) -> None:
    """Raise ConnectionError if a successful response or a redirect is an HTML page from a proxy or web filter.

    An SDK would otherwise mistake that page for the store's answer.
    """
    # Some stores label empty answers as HTML.
    has_body = status != HTTPStatus.NO_CONTENT and headers.get("content-length") != "0"
    if status < HTTPStatus.BAD_REQUEST and has_body and _is_proxy_page(headers):
        raise ConnectionError(PROXY_BLOCK)


def explain_network_fault(error: BaseException, status: int, code: str) -> str | None:
    """Return the cause and the remedy if the network stopped a request; None for any other error.

    Args:
        status: the HTTP status; 0 without a response.
        code: the store's error code.
    """
    if status == HTTPStatus.PROXY_AUTHENTICATION_REQUIRED:
        return PROXY_LOGIN
    if status == HTTPStatus.FORBIDDEN:
        return _explain_denial(error, code)
    if status == 0:
        return _explain_connection(list(list_causes(error)))
    return None


def _explain_denial(error: BaseException, code: str) -> str | None:
    identifier = _PERIMETER_ID.search(str(error))
    if identifier:
        return _PERIMETER.format(identifier=f" (unique identifier {identifier[1]})")
    if code == "vpcServiceControls":
        return _PERIMETER.format(identifier="")
    if code == "AuthorizationFailure":  # Azure's firewall; a missing role is AuthorizationPermissionMismatch
        return _FIREWALL
    if _is_proxy_page(_read_headers(error)):
        return PROXY_BLOCK
    return None


def _is_proxy_page(headers: Mapping[str, str]) -> bool:
    """Return whether a response is an HTML page without any of the headers that the stores add."""
    lowered = {name.lower(): value for name, value in headers.items()}
    return lowered.get("content-type", "").startswith("text/html") and _STORE_HEADERS.isdisjoint(lowered)


def _read_headers(error: BaseException) -> Mapping[str, str]:
    response: Any = getattr(error, "response", None)
    if isinstance(response, dict):  # botocore
        return dict(response.get("ResponseMetadata", {}).get("HTTPHeaders", {}))
    return dict(getattr(response, "headers", {}))


def _explain_connection(causes: list[BaseException]) -> str | None:
    """Explain a request without a response from its chain of errors; None if no cause is recognised."""
    for cause in causes:
        if str(cause) in (PROXY_BLOCK, PROXY_LOGIN):  # raised by `reject_proxy_page` or `check_token_response`
            return str(cause)
        if isinstance(cause, ssl.SSLCertVerificationError):
            is_strict_check = getattr(cause, "verify_code", None) in _STRICT_VERIFY_CODES
            message = _STRICT_CERTIFICATE if is_strict_check else _CERTIFICATE
            return message.format(reason=getattr(cause, "verify_message", "verification failed"))
        tunnel = _TUNNEL_STATUS.search(str(cause))
        if tunnel:
            explanations = {"407": PROXY_LOGIN, "403": PROXY_BLOCK}
            return explanations.get(tunnel[1], _PROXY_DOWN)

    # Check for a proxy error first, because it may wrap a DNS or connection error that concerns the proxy itself.
    class_names = {type(cause).__name__ for cause in causes}
    if class_names & _PROXY_ERRORS:
        return _PROXY_DOWN
    if any(isinstance(cause, socket.gaierror) for cause in causes):
        return _UNKNOWN_HOST
    is_refused = any(isinstance(cause, ConnectionRefusedError) for cause in causes)
    if is_refused or class_names & _CONNECT_TIMEOUTS:
        return _NO_ROUTE
    return None


def list_causes(error: BaseException) -> Iterator[BaseException]:
    """Yield an error and all errors that it wraps. The SDKs keep wrapped errors as causes or as arguments."""
    pending = [error]
    seen = set()
    while pending:
        cause = pending.pop()
        if id(cause) not in seen:
            seen.add(id(cause))
            yield cause
            wrapped = (cause.__cause__, cause.__context__, getattr(cause, "inner_exception", None), *cause.args)
            pending += [inner for inner in wrapped if isinstance(inner, BaseException)]
