"""Tell a token service's outage, which a party waits out, from a refused login, which a person must fix.

The SDKs report both with the same error classes, and often drop the HTTP status. So `token_responses` checks each
response of a token service before the SDK does. A login program, such as `az`, leaves only its error text.

An error's text is searched but never quoted, because it may hold a token.
"""

import re
import socket
import ssl
from http import HTTPStatus
from subprocess import TimeoutExpired

from urllib3.exceptions import HTTPError

from fedbucket.protocol.errors import LoginFailed
from fedbucket.protocol.faults import Fault
from fedbucket.protocol.stores.network_faults import explain_network_fault, list_causes
from fedbucket.protocol.stores.retries import NO_RESPONSE

UNEXPECTED_RESPONSE = "an unexpected response"
TRANSIENT_CODES = re.compile(
    r"\b("
    r"temporarily_unavailable|server_error|internal_failure|slow_down"  # OAuth
    r"|AADSTS(?:90006|90012|90024|90033|90055)"  # Entra ID: unavailable, timed out or throttling
    r"|Throttling|ThrottlingException|RequestLimitExceeded|IDPCommunicationError"  # AWS
    r")\b"
)
_CONNECTION_ERRORS = (HTTPError, ConnectionError, TimeoutError, TimeoutExpired, socket.gaierror, ssl.SSLError)
# How the HTTP libraries of Python and Go word a request without an answer, or with a broken one.
_NO_ANSWER_TEXT = re.compile(
    r"max retries exceeded|connection (?:aborted|refused|reset|broken|was closed)|(?:could not|failed to) connect"
    r"|timed out|(?:connect|read|i/o|handshake) timeout|deadline exceeded|network (?:connection|is unreachable)"
    r"|name resolution|could not resolve|no such host|no route to host"
    r"|service ?unavailable|temporarily unavailable|internal server error|bad gateway|gateway time|too many requests"
    r"|incomplete ?read|unexpected eof|unable to parse response",
    re.IGNORECASE,
)
_TRANSIENT_STATUS_TEXT = re.compile(
    r"\b(?:status|code|response|error|http)\W{1,3}(?:408|429|5\d\d)\b|\b5\d\d server error", re.IGNORECASE
)


def outage(code: str, network: str | None = None) -> Fault:
    """Return the fault of a token service that is unavailable."""
    return Fault(NO_RESPONSE, code, network=network, is_login=True)


def refusal(code: str, remedy: str | None = None) -> Fault:
    """Return the fault of a refused login. Its status is always 401, which says nothing about any object."""
    return Fault(HTTPStatus.UNAUTHORIZED.value, code, is_login=True, remedy=remedy)


def find_outage(error: BaseException) -> Fault | None:
    """Return the outage if a login failed because a request got no answer, or a transient error."""
    causes = list(list_causes(error))
    for cause in causes:
        if isinstance(cause, LoginFailed):  # from `check_token_response`
            return cause.fault
    for cause in causes:
        if isinstance(cause, _CONNECTION_ERRORS):
            return outage(type(cause).__name__, explain_network_fault(error, NO_RESPONSE, code=""))
    return None


def find_outage_in_text(text: str) -> Fault | None:
    """Return the outage that a login program's error text reports, if any."""
    code = TRANSIENT_CODES.search(text)
    if code:
        return outage(code[1])
    symptom = _TRANSIENT_STATUS_TEXT.search(text) or _NO_ANSWER_TEXT.search(text)
    if symptom:
        return outage(symptom[0].lower())
    return None


def is_transient_code(code: str) -> bool:
    """Return whether a token service's error code asks for another attempt."""
    return TRANSIENT_CODES.fullmatch(code) is not None
