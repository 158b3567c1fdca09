"""Logins in Azure whose errors tell an outage from a refusal, and both from a machine without credentials.

`DefaultAzureCredential` tries several kinds of login, and reports all their errors as one text. Each kind is therefore
wrapped in a `WatchedLogin`, which diagnoses its own error first.
"""

import os
import re
import threading
from http import HTTPStatus
from subprocess import CalledProcessError
from typing import Any
from urllib.parse import parse_qs, urlsplit

from azure.core.credentials import AccessToken, AccessTokenInfo, TokenRequestOptions
from azure.core.exceptions import ClientAuthenticationError
from azure.identity import (
    AzureCliCredential,
    CredentialUnavailableError,
    DefaultAzureCredential,
    ManagedIdentityCredential,
)
from requests import RequestException, Response

from fedbucket.protocol.errors import LoginFailed
from fedbucket.protocol.faults import Fault
from fedbucket.protocol.stores.login_faults import (
    UNEXPECTED_RESPONSE,
    find_outage,
    find_outage_in_text,
    is_transient_code,
    outage,
    refusal,
)
from fedbucket.protocol.stores.network_faults import list_causes
from fedbucket.protocol.stores.retries import CONNECT, NO_RESPONSE, READ
from fedbucket.protocol.stores.token_responses import check_token_response, read_json_object, require_fields
from fedbucket.protocol.stores.transport import open_token_session

NO_AZURE_TOKEN = "no_azure_token"  # not running in Azure, or the function lacks this identity

_LOGIN_COMMAND = "az login"
_NO_CREDENTIALS = Fault(401, "NoCredentials", login=_LOGIN_COMMAND)
_ENTRA_CODE = re.compile(r"AADSTS\d+")
_OAUTH_CODE = re.compile(
    r"\b(?:invalid_(?:client|grant|request|resource|scope)|unauthorized_client|access_denied|interaction_required)\b"
)


def list_token_options(**timeouts: float) -> dict[str, Any]:
    """Return the arguments with which an SDK credential reports outages, and leaves their retries to the store."""
    options = {"connection_timeout": CONNECT, "read_timeout": READ, **timeouts}
    return {**options, "session": open_token_session(_check_response), "retry_connect": 0, "retry_read": 0}


def _check_response(response: Response) -> None:
    is_arc_challenge = response.headers.get("www-authenticate", "").endswith(".key")  # it names a file with a secret
    if response.status_code == HTTPStatus.UNAUTHORIZED and is_arc_challenge:
        return
    if response.status_code != HTTPStatus.OK:
        check_token_response(response.status_code, response.headers, response.content)
        return
    try:
        check_token_response(response.status_code, response.headers, response.content)
        require_fields(read_json_object(response.content), _list_expected_fields(response))
    except LoginFailed, RequestException:  # no token, or the response broke off
        is_json = "json" in response.headers.get("content-type", "")  # a proxy's page is not
        raise LoginFailed(outage(UNEXPECTED_RESPONSE), is_from_service=is_json) from None


def _list_expected_fields(response: Response) -> tuple[str, ...]:
    url = urlsplit(response.url)
    if response.request.method == "POST" or "resource" in parse_qs(url.query):  # Entra ID, or a managed identity
        return ("access_token", "expires_in|expires_on")
    if url.path.endswith("/openid-configuration"):
        return ("authorization_endpoint", "token_endpoint")
    if url.path.endswith("/discovery/instance"):
        return ("metadata|tenant_discovery_endpoint",)
    return ()


def diagnose_login(error: BaseException) -> Fault | None:
    """Return the refusal or the outage that caused an error of azure-identity; None if it shows neither."""
    program_error = _read_program_error(error)
    text = "\n".join([program_error or "", *map(str, list_causes(error))])
    code = _ENTRA_CODE.search(text)
    if code is None and program_error is None:  # a program's traceback may quote source code with an OAuth code
        code = _OAUTH_CODE.search(text)
    if code is None:
        return find_outage(error) or find_outage_in_text(program_error or "")
    if is_transient_code(code[0]):
        return outage(code[0])
    return refusal(code[0], remedy=None if program_error is None else f"run `{_LOGIN_COMMAND}`")


def _read_program_error(error: BaseException) -> str | None:
    """Return the error output of a login program, such as `az`; None if no program has failed."""
    for cause in list_causes(error):
        if isinstance(cause, CalledProcessError):
            return str(cause.stderr or "")
    return None


class _Login:
    """Adds the older of the SDK's two interfaces for credentials."""

    def get_token_info(self, *scopes: str, options: TokenRequestOptions | None = None) -> AccessTokenInfo:
        raise NotImplementedError

    def get_token(self, *scopes: str, **options: Any) -> AccessToken:
        """Return an access token; see `get_token_info`."""
        given: Any = {name: value for name, value in options.items() if value is not None}
        token = self.get_token_info(*scopes, options=given)
        return AccessToken(token.token, token.expires_on)


class WatchedLogin(_Login):
    """One kind of login. It raises the SDK's own errors, and keeps their diagnosis in `failures.latest`.

    Args:
        is_chosen: whether the user has chosen this kind, so that it counts as set up before its first token.
    """

    def __init__(self, credential: Any, failures: threading.local, *, is_chosen: bool = False) -> None:
        self._credential = credential
        self._failures = failures
        self._is_chosen = is_chosen
        self._has_worked = False

    def get_token_info(self, *scopes: str, options: TokenRequestOptions | None = None) -> AccessTokenInfo:
        """Return an access token."""
        try:
            token: AccessTokenInfo = self._credential.get_token_info(*scopes, options=options)
        except Exception as error:
            fault = self._diagnose(error)
            if fault is not None:
                self._failures.latest = fault
            if _has_service_failed(error):  # end the chain, whose next kind of login would be another identity
                raise ClientAuthenticationError("the token service is unavailable") from error
            raise
        self._has_worked = True
        return token

    def _diagnose(self, error: Exception) -> Fault | None:
        """Return the fault; None if this kind of login is not set up on this machine."""
        fault = diagnose_login(error)
        if fault is None and self._has_worked:
            program_error = _read_program_error(error)
            if program_error is not None and _LOGIN_COMMAND not in program_error:  # a refusal has a code, or advice
                return outage("the login program failed")
            if program_error is None and _has_unreadable_output(error):
                return outage(UNEXPECTED_RESPONSE)
        if not isinstance(error, CredentialUnavailableError):
            return fault or refusal(type(error).__name__)
        is_set_up = self._has_worked or self._is_chosen or _has_service_failed(error)
        if is_set_up or isinstance(self._credential, AzureCliCredential):  # `az` needs the network only after a login
            return fault
        return None  # outside Azure, the metadata service never answers


def _has_unreadable_output(error: Exception) -> bool:
    """Return whether a login program has succeeded without printing a token."""
    return isinstance(error, TypeError) or str(error).startswith("Unexpected output from")


def _has_service_failed(error: Exception) -> bool:
    """Return whether a token service has itself answered with a transient error, which proves that it exists."""
    return any(isinstance(cause, LoginFailed) and cause.is_from_service for cause in list_causes(error))


class DefaultLogin(_Login):
    """The SDK's default credential."""

    def __init__(self, **timeouts: float) -> None:
        self._failures = threading.local()
        self._chain = DefaultAzureCredential(**list_token_options(**timeouts))
        kinds = self._chain.credentials
        is_chosen = len(kinds) == 1  # by AZURE_TOKEN_CREDENTIALS
        self._chain.credentials = tuple(WatchedLogin(kind, self._failures, is_chosen=is_chosen) for kind in kinds)

    def get_token_info(self, *scopes: str, options: TokenRequestOptions | None = None) -> AccessTokenInfo:
        """Return an access token; raises LoginFailed."""
        return _get_token(self._chain, self._failures, scopes, options)


class ManagedIdentityLogin:
    """The managed identity of a function or a virtual machine. AZURE_CLIENT_ID selects it, if there are several."""

    def __init__(self) -> None:
        identity_id = os.environ.get("AZURE_CLIENT_ID")  # noqa: TID251 - read as Azure's default chain does
        self._failures = threading.local()
        credential = ManagedIdentityCredential(client_id=identity_id, **list_token_options())
        self._login = WatchedLogin(credential, self._failures)

    def fetch_token(self, scope: str) -> str:
        """Return a token, which is cached until shortly before it expires; raises LoginFailed."""
        try:
            return _get_token(self._login, self._failures, (scope,), options=None).token
        except LoginFailed as failure:
            if failure.fault.status == NO_RESPONSE:
                raise
        raise LoginFailed(refusal(NO_AZURE_TOKEN))


def _get_token(
    login: Any, failures: threading.local, scopes: tuple[str, ...], options: TokenRequestOptions | None
) -> AccessTokenInfo:
    failures.latest = _NO_CREDENTIALS
    try:
        token: AccessTokenInfo = login.get_token_info(*scopes, options=options)
    except Exception:  # noqa: BLE001 - `WatchedLogin` has diagnosed it
        fault = failures.latest
    else:
        return token
    raise LoginFailed(fault)  # outside the handler, to drop the SDK's error: its text may hold a token
