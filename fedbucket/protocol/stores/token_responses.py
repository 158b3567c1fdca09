"""Check a token service's response before an SDK sees it. Anything but a token or the service's refusal is an outage.

The SDKs report a broken response as a refused login, crash on it, or cache it.
"""

import json
import re
import traceback
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from http import HTTPStatus
from typing import Any

from fedbucket.protocol.errors import LoginFailed
from fedbucket.protocol.stores.login_faults import TRANSIENT_CODES, UNEXPECTED_RESPONSE, outage
from fedbucket.protocol.stores.network_faults import PROXY_BLOCK, PROXY_LOGIN
from fedbucket.protocol.stores.retries import TRANSIENT

_TRANSIENT_STATUSES = {*TRANSIENT, HTTPStatus.GONE}  # Azure's metadata service answers 410 during its updates
_PAGE = re.compile(rb"<(?:!doctype html|html|head|title|body|h1)\b", re.IGNORECASE)
_XML_ERROR = re.compile(rb"<Code>[\w.]+</Code>.*</Error>", re.DOTALL)
_ERROR_CODE = re.compile(r"[\w.#:-]+")
_CODE_FIELDS = ("error", "code", "errorcode", "__type")
_PARSING_ERRORS = (KeyError, TypeError, AttributeError, json.JSONDecodeError, UnicodeDecodeError)


def check_token_response(status: int, headers: Mapping[str, str], body: bytes, *, is_free_form: bool = False) -> None:
    """Raise LoginFailed or ConnectionError unless the response is a success with content, or the service's refusal.

    Args:
        is_free_form: whether the service has no standard format for errors, so that 401 or 403 alone is a refusal.
    """
    is_json = body.lstrip().startswith(b"{")  # a proxy's error is not
    if status in _TRANSIENT_STATUSES or status >= HTTPStatus.INTERNAL_SERVER_ERROR:
        raise LoginFailed(outage(f"HTTP {status}"), is_from_service=is_json)
    if status == HTTPStatus.PROXY_AUTHENTICATION_REQUIRED:
        raise ConnectionError(PROXY_LOGIN)
    is_page = _is_page(headers, body)
    if is_page and status in (HTTPStatus.OK, HTTPStatus.FORBIDDEN):
        raise ConnectionError(PROXY_BLOCK)
    if status == HTTPStatus.OK and body.strip():
        return
    if status < HTTPStatus.BAD_REQUEST or is_page:
        raise LoginFailed(outage(f"{UNEXPECTED_RESPONSE} (HTTP {status})"))

    code = TRANSIENT_CODES.search(body.decode(errors="replace"))
    if code:
        raise LoginFailed(outage(code[1]), is_from_service=is_json)
    is_denial = is_free_form and status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)
    if not is_denial and not _has_error_code(headers, body):
        raise LoginFailed(outage(f"{UNEXPECTED_RESPONSE} (HTTP {status})"))


def require_fields(content: Mapping[str, Any], fields: Sequence[str]) -> None:
    """Raise LoginFailed unless each field of a successful response has a value. "a|b" accepts either name."""
    for field in fields:
        values = [content.get(name) for name in field.split("|")]
        if all(value in (None, "") for value in values):
            raise LoginFailed(outage(UNEXPECTED_RESPONSE))


def read_json_object(body: bytes) -> dict[str, Any]:
    """Return a response's JSON object; an empty one if the response is anything else."""
    try:
        content = json.loads(body)
    except ValueError, RecursionError:
        return {}
    return content if isinstance(content, dict) else {}


@contextmanager
def reporting_unreadable_responses(modules: tuple[str, ...], errors: Sequence[type[Exception]] = ()) -> Iterator[None]:
    """Raise LoginFailed if an SDK fails to parse a response that it lets nobody check, such as a program's output.

    Args:
        modules: the SDK's modules or packages that fetch tokens. An error from elsewhere is raised unchanged.
        errors: the SDK's own classes of parsing errors.
    """
    parsing_errors: tuple[type[Exception], ...] = (*_PARSING_ERRORS, *errors)
    try:
        yield
    except parsing_errors as error:
        callers = [frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_tb(error.__traceback__)]
        if not any(caller.startswith(modules) for caller in callers):
            raise
        raise LoginFailed(outage(UNEXPECTED_RESPONSE)) from None


def _is_page(headers: Mapping[str, str], body: bytes) -> bool:
    """Return whether a response is HTML. Its type alone does not tell, because some services give it to tokens."""
    if not body.lstrip().startswith(b"<"):
        return False
    return headers.get("content-type", "").startswith("text/html") or _PAGE.search(body) is not None


def _has_error_code(headers: Mapping[str, str], body: bytes) -> bool:
    """Return whether a response is a complete error in the format of OAuth, Google, Azure or AWS."""
    if "x-amzn-errortype" in headers or _XML_ERROR.search(body):
        return True
    content = {name.lower(): value for name, value in read_json_object(body).items()}
    if "statuscode" in content or isinstance(content.get("error"), dict):  # App Service; Google's APIs
        return True
    codes = [content.get(name) for name in _CODE_FIELDS]
    return any(isinstance(code, str) and _ERROR_CODE.fullmatch(code) for code in codes)
