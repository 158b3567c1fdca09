"""Logins in Google Cloud, whose errors tell an outage from a refusal."""

import re
from http import HTTPStatus
from typing import Any
from urllib.parse import urlsplit

from google.auth.exceptions import (
    DefaultCredentialsError,
    GoogleAuthError,
    InvalidOperation,
    OAuthError,
    TransportError,
)
from google.auth.transport.requests import Request
from requests import Response

from fedbucket.protocol.errors import LoginFailed
from fedbucket.protocol.faults import Fault
from fedbucket.protocol.stores.login_faults import (
    UNEXPECTED_RESPONSE,
    find_outage,
    find_outage_in_text,
    outage,
    refusal,
)
from fedbucket.protocol.stores.retries import REMEDIES, WRONG_CLOCK
from fedbucket.protocol.stores.token_responses import check_token_response, read_json_object, require_fields
from fedbucket.protocol.stores.transport import open_token_session

LOGIN_MODULES = ("google.auth.credentials", "google.auth.compute_engine")  # where the SDK fetches tokens

_LOGIN_COMMAND = "gcloud auth application-default login"
_EXPIRED = f"the login has expired: run `{_LOGIN_COMMAND}`"
# Where the SDK's errors hold a service's error code. Nothing else is kept, so that no message can quote a token.
_CODE_PATTERNS = (
    r"^Error code (\w{1,40})\b",  # the security token service
    r"^([a-z_]{1,40}): ",  # the OAuth service
    r"""["'](?:status|error)["']: ?["'](\w{1,40})["']""",  # the IAM credentials service, or an identity provider
    r"^Executable returned unsuccessful response: code: (\w{1,40})\b",
    r"metadata service\. Status: (4\d\d)\b",
)
# How the SDK reports that an identity provider's URL, or a program, has answered without a token.
_NO_TOKEN = re.compile(r"Unable to parse subject_token from JSON file 'https?://|The executable response is missing")
_METADATA_REFUSALS = (HTTPStatus.BAD_REQUEST, HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND)
_DOMAIN = re.compile(r"[\w-]+(?:\.[\w-]+)+")


def open_token_transport() -> Any:
    """Return the SDK's transport for requests to token services. See `open_token_session`."""
    return Request(open_token_session(_check_response))


def check_universe_domain(credentials: Any) -> None:
    """Raise LoginFailed if the metadata server has not named its cloud's domain. The SDK would keep any answer."""
    if not _DOMAIN.fullmatch(str(credentials.universe_domain)):
        raise LoginFailed(outage(UNEXPECTED_RESPONSE))


def _check_response(response: Response) -> None:
    if response.is_redirect or _is_metadata_refusal(response):  # the redirect's target is checked in turn
        return
    fields = _list_expected_fields(response)
    check_token_response(response.status_code, response.headers, response.content, is_free_form=not fields)
    if response.status_code == HTTPStatus.OK:
        require_fields(read_json_object(response.content), fields)


def _is_metadata_refusal(response: Response) -> bool:
    """Return whether the metadata server has refused a request. It does so with text or HTML, and without a code."""
    if "metadata-flavor" not in response.request.headers or response.content.startswith(b"{"):
        return False
    if "metadata-flavor" in response.headers:
        return response.status_code in _METADATA_REFUSALS
    return response.status_code == HTTPStatus.NOT_FOUND and not response.content


def _list_expected_fields(response: Response) -> tuple[str, ...]:
    """Return the JSON fields that a successful response must have; none if its format is another, or unknown."""
    path = urlsplit(response.url).path
    if "/computeMetadata/" in path:
        if path.endswith("/token"):
            return ("access_token", "expires_in")
        return ("email",) if path.endswith("/") else ()
    if path.endswith(":generateAccessToken"):
        return ("accessToken", "expireTime")
    if response.request.method == "POST":
        return ("access_token|id_token|token",)
    return ()


def diagnose_login(error: GoogleAuthError) -> Fault:
    """Return the refusal or the outage that caused an error of google-auth."""
    if type(error) is DefaultCredentialsError:  # its subclasses mean that credentials were refused
        return Fault(401, type(error).__name__, login=_LOGIN_COMMAND)
    if isinstance(error, InvalidOperation):  # the store has answered 401, and these credentials cannot be renewed
        return Fault(401, type(error).__name__)
    text = "\n".join(map(str, error.args))
    if text.startswith("Executable"):  # a credential configuration's program
        program_outage = find_outage_in_text(text)
        if program_outage is not None:
            return program_outage
    if _NO_TOKEN.match(text):
        return outage(UNEXPECTED_RESPONSE)
    if text.startswith("Reauthentication"):
        return refusal("invalid_rapt", _EXPIRED)  # the SDK drops this code

    code = _find_code(text)
    if code is not None and not error.retryable:
        return refusal(code, _find_remedy(code, text))
    fault = find_outage(error)
    if fault is not None:
        return fault
    # A token service's refusal has a code, so these errors are outages.
    if error.retryable or isinstance(error, OAuthError | TransportError):
        return outage(type(error).__name__)
    return refusal(type(error).__name__)


def _find_code(text: str) -> str | None:
    for pattern in _CODE_PATTERNS:
        match = re.search(pattern, text)
        if match:
            return match[1]
    return None


def _find_remedy(code: str, text: str) -> str | None:
    if code != "invalid_grant":
        return None
    if re.search(r"\biat\b", text):  # the time at which this machine signed its request for a token
        return REMEDIES[WRONG_CLOCK]
    is_service_account = "Invalid JWT" in text or "account not found" in text
    if text.startswith(code) and not is_service_account:
        return _EXPIRED
    return None
