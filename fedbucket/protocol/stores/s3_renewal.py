"""Find out why S3 has refused expired credentials.

From 1.45, botocore hides most failed renewals, whether the token service was down or has refused the login. It then
signs with the old credentials, and pauses renewals for a minute or more. A new session has no credentials to fall back
on, so its login raises the hidden error.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from http import HTTPStatus
from threading import Lock
from typing import Any
from weakref import WeakKeyDictionary

import boto3
from botocore.credentials import RefreshableCredentials
from botocore.exceptions import TokenRetrievalError, UnauthorizedSSOTokenError

from fedbucket.protocol.errors import LoginFailed
from fedbucket.protocol.stores.login_faults import outage, refusal
from fedbucket.protocol.stores.s3_login import watch_token_services

_NOT_RENEWED = outage("the credentials have expired, and their renewal is pending")
_REFUSED = (HTTPStatus.BAD_REQUEST, HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)
_EXPIRY_CODES = ("ExpiredToken", "400")  # the response to a HEAD request has only its status
_OVERDUE = 300  # seconds before their expiry, by which botocore has tried to renew any credentials
_WAS_EXPIRED = "fedbucket_signed_with_expired_credentials"  # a key in the context of a request
_sts_refusals: WeakKeyDictionary[Any, str | None] = WeakKeyDictionary()  # by session, the code in STS's last response
_login_lock = Lock()  # a login may replace the cached token of single sign-on


def watch_renewals(session: Any) -> None:
    """Note the refusals of STS. Call this before the session creates a client."""
    session.events.register("after-call.sts", partial(_note_refusal, session), unique_id="fedbucket-renewals")


def explain_expiry(session: Any, client: Any) -> None:
    """Let the S3 client raise the login's error in place of the store's refusal of expired credentials."""
    client.meta.events.register_last("request-created.s3", partial(_note_expiry, session))
    client.meta.events.register("after-call.s3", partial(_check_refusal, session))


@contextmanager
def confirming_sso_expiry() -> Iterator[None]:
    """Check with a new login that single sign-on has expired. botocore also says so for a minute after an outage."""
    try:
        yield
    except TokenRetrievalError, UnauthorizedSSOTokenError:
        pass
    else:
        return
    _try_new_login()
    raise LoginFailed(_NOT_RENEWED)


def _try_new_login() -> None:
    """Log in with a new session, and discard it. Raises the error of that login."""
    with _login_lock:
        session = boto3.Session()
        watch_token_services(session)
        credentials = session.get_credentials()
        if credentials is None:  # only an instance's metadata service fails without an error
            raise LoginFailed(outage("the instance's metadata service gave no credentials"))
        credentials.get_frozen_credentials()


def _note_refusal(session: Any, parsed: dict[str, Any], **_: object) -> None:
    _sts_refusals[session] = parsed.get("Error", {}).get("Code")


def _note_expiry(session: Any, request: Any, **_: object) -> None:
    """Note whether a request was signed with expired credentials. Another thread may renew them before its response."""
    credentials = session.get_credentials()
    request.context[_WAS_EXPIRED] = isinstance(credentials, RefreshableCredentials) and credentials.refresh_needed(0)


def _check_refusal(
    session: Any, http_response: Any, parsed: dict[str, Any], context: dict[str, Any], **_: object
) -> None:
    """Raise the login's error if the store has refused credentials that botocore failed to renew."""
    if http_response.status_code not in _REFUSED:
        return
    credentials = session.get_credentials()
    if not isinstance(credentials, RefreshableCredentials):
        return
    was_expired = context.get(_WAS_EXPIRED)
    if not was_expired:  # by this machine's clock, which may be behind the store's
        if parsed.get("Error", {}).get("Code") not in _EXPIRY_CODES:
            return
        credentials.get_frozen_credentials()  # renews them, unless botocore is pausing
        if not credentials.refresh_needed(_OVERDUE):
            return

    _try_new_login()
    code = _sts_refusals.get(session)
    if code:  # the new session has read newer keys than those with which this one assumes its role
        raise LoginFailed(refusal(code, "the credentials have changed since this process started: restart it"))
    if was_expired or credentials.refresh_needed(0):
        raise LoginFailed(_NOT_RENEWED)
