"""S3's temporary credentials, whose errors tell an outage from a refusal.

They come from a role (STS), single sign-on, a container's or an instance's metadata service, or a program. boto3 renews
them during a request to the store, and raises the token service's error as if it were the store's.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from http import HTTPStatus
from typing import Any

from botocore import exceptions
from botocore.exceptions import ClientError, CredentialRetrievalError, SSOError, TokenRetrievalError

from fedbucket.protocol.errors import LoginFailed
from fedbucket.protocol.faults import Fault
from fedbucket.protocol.stores.login_faults import (
    UNEXPECTED_RESPONSE,
    find_outage,
    find_outage_in_text,
    outage,
    refusal,
)
from fedbucket.protocol.stores.network_faults import list_causes
from fedbucket.protocol.stores.token_responses import check_token_response, require_fields

_TOKEN_SERVICES = ("sts", "sso", "sso-oidc", "signin")
_TOKEN_OPERATIONS = {"AssumeRole", "AssumeRoleWithWebIdentity", "GetRoleCredentials", "CreateOAuth2Token"}
_ROLE_FIELDS = ("AccessKeyId", "SecretAccessKey", "SessionToken", "Expiration")
# By operation, the part of a response that holds the credentials (None: all of it), and that part's fields.
_TOKEN_FIELDS = {
    "AssumeRole": ("Credentials", _ROLE_FIELDS),
    "AssumeRoleWithWebIdentity": ("Credentials", _ROLE_FIELDS),
    "GetRoleCredentials": ("roleCredentials", ("accessKeyId", "secretAccessKey", "sessionToken", "expiration")),
    "CreateToken": (None, ("accessToken", "expiresIn")),
}
_INSTANCE_ROLE = "iam-role"  # boto3's names for the sources of credentials
_CONTAINER_ROLE = "container-role"
_CODE_PATTERNS = (
    r"An error occurred \((\w{1,60})\)",  # a program that uses an AWS SDK
    r'"[cC]ode": ?"(\w{1,60})"',
    r"Received non 200 response (\d{3})\b",
)
# How boto3 reports that a container's metadata service, or a program, has answered without credentials.
_NO_TOKEN = re.compile(
    r"Unable to parse JSON returned|[Rr]esponse did not contain|Response contained an invalid"
    r"|Missing required key in response|Version key not provided"
)
_CONTAINER_ERROR = re.compile(r"Received non 200 response (\d{3}) from container metadata: (.*)", re.DOTALL)
_EKS_REFUSAL = re.compile(r"[^<{]*(?:\wException\b|Service account token)")  # its agent refuses in plain text


def watch_token_services(session: Any) -> None:
    """Let the session's requests for temporary credentials raise an error that marks an outage."""
    handlers = {"before-parse": _check_response, "after-call": _check_token, "after-call-error": _report_no_response}
    for service in _TOKEN_SERVICES:
        for event, handler in handlers.items():
            session.events.register(f"{event}.{service}", handler, unique_id=f"fedbucket-{event}-{service}")


def _check_response(response_dict: dict[str, Any], **_: object) -> None:
    check_token_response(response_dict["status_code"], response_dict["headers"], response_dict["body"])


def _check_token(http_response: Any, parsed: dict[str, Any], model: Any, **_: object) -> None:
    """Reject a response without credentials. boto3 would cache it, and fail at every later renewal."""
    if http_response.status_code == HTTPStatus.OK and model.name in _TOKEN_FIELDS:
        part, fields = _TOKEN_FIELDS[model.name]
        require_fields(parsed if part is None else parsed.get(part, {}), fields)


def _report_no_response(exception: Exception, **_: object) -> None:
    """Mark a lost connection as an outage. boto3 would report that single sign-on has expired."""
    if isinstance(exception, exceptions.ConnectionError | exceptions.HTTPClientError):
        raise LoginFailed(find_outage(exception) or outage(type(exception).__name__))


def diagnose_login(error: Exception) -> Fault | None:
    """Return the fault if an error of boto3 comes from the login; None if it may come from the store."""
    if isinstance(error, CredentialRetrievalError):
        return _diagnose_retrieval(error)
    code = _find_service_code(error)
    if isinstance(error, SSOError | TokenRetrievalError):
        return refusal(code or type(error).__name__, "the login has expired: run `aws sso login`")
    return None if code is None else refusal(code)


@contextmanager
def reporting_stale_credentials(session: Any) -> Iterator[None]:
    """Raise LoginFailed if renewed credentials have already expired, for which boto3 has no error class."""
    try:
        yield
    except RuntimeError as error:
        if "refreshed credentials are still expired" not in str(error):
            raise
        source = session.get_credentials().method
        if source in (_INSTANCE_ROLE, _CONTAINER_ROLE):  # they cannot renew the credentials in an outage of STS
            raise LoginFailed(outage("its credentials have expired")) from None
        remedy = "the temporary credentials have expired: renew them, and check this machine's clock"
        raise LoginFailed(refusal("ExpiredToken", remedy)) from None


def _find_service_code(error: Exception) -> str | None:
    for cause in list_causes(error):
        if isinstance(cause, ClientError) and cause.operation_name in _TOKEN_OPERATIONS:
            return str(cause.response.get("Error", {}).get("Code") or type(cause).__name__)
    return None


def _diagnose_retrieval(error: CredentialRetrievalError) -> Fault:
    """Diagnose the failure of a metadata service or of a program, of which boto3 keeps only a text."""
    if error.kwargs.get("provider") == _INSTANCE_ROLE:  # it has worked before, and boto3 drops the reason
        return outage("the instance's metadata service gave no credentials")
    text = str(error)
    if _NO_TOKEN.search(text):
        return outage(UNEXPECTED_RESPONSE)
    fault = find_outage(error) or find_outage_in_text(text) or _find_container_outage(text)
    if fault is not None:
        return fault
    for pattern in _CODE_PATTERNS:
        match = re.search(pattern, text)
        if match:
            return refusal(match[1])
    return refusal(type(error).__name__)


def _find_container_outage(text: str) -> Fault | None:
    """Return the outage if an error's text quotes a container's response that is not its service's own refusal."""
    match = _CONTAINER_ERROR.search(text)
    if match is None or _EKS_REFUSAL.match(match[2]):
        return None
    try:
        check_token_response(int(match[1]), headers={}, body=match[2].encode(), is_free_form=True)
    except (LoginFailed, ConnectionError) as error:
        return find_outage(error)
    return None
