"""`gs://bucket[/prefix]`: Google Cloud Storage, through google-cloud-storage.

Credentials come from an identity in the settings, or else from Application Default Credentials. STORAGE_EMULATOR_HOST
selects an emulator, which needs no credentials, and GOOGLE_CLOUD_UNIVERSE_DOMAIN selects a sovereign cloud.

An object's version is its generation number. Its metadata field "mark" holds the *write token*, a random value by which
a writer recognises its own object after a lost response. `CloudStore` has the retries and the logic that all clouds
share.
"""

import base64
import math
import os
import re
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache, cached_property, partial
from http import HTTPStatus
from subprocess import TimeoutExpired
from typing import Any, BinaryIO, TypeVar

import google.auth
import google_crc32c
from google.api_core.exceptions import GoogleAPIError
from google.auth.credentials import AnonymousCredentials, with_scopes_if_required
from google.auth.exceptions import GoogleAuthError
from google.auth.transport.requests import AuthorizedSession
from google.cloud import storage
from google.cloud.storage.exceptions import DataCorruption, InvalidResponse
from urllib3.exceptions import HTTPError

from fedbucket.protocol.errors import StoreError, StoreUnavailable, VersionMismatch
from fedbucket.protocol.faults import Fault
from fedbucket.protocol.settings import AzureInGoogle
from fedbucket.protocol.stores.cloud import CloudObject, CloudStore, Page, Protection, StoredVersion
from fedbucket.protocol.stores.google_login import (
    LOGIN_MODULES,
    check_universe_domain,
    diagnose_login,
    open_token_transport,
)
from fedbucket.protocol.stores.login_faults import outage
from fedbucket.protocol.stores.parts import PART, Ranged, Upload
from fedbucket.protocol.stores.retries import CONNECT, NO_RESPONSE, OBJECT_HOLD, READ, REMEDIES, RETENTIONS, date_of
from fedbucket.protocol.stores.token_responses import reporting_unreadable_responses
from fedbucket.protocol.stores.transport import stream_uploads
from fedbucket.protocol.stores.urls import EMULATED_BUCKET, describe_missing_emulator

_T = TypeVar("_T")

_NO_RETRY: dict[str, Any] = {"retry": None, "timeout": (CONNECT, READ)}  # `CloudStore` retries, not the SDK
_CONNECTION_ERRORS = (HTTPError, OSError, DataCorruption)
_DAY = 24 * 3600  # seconds
_UPLOAD_INCOMPLETE = 308  # the HTTP status of a resumable upload that expects more bytes
_ACTIVE_HOLD = re.compile(rb"is under active [\w-]+ hold")  # "Temporary" or "Event-Based"
_PUBSUB_URL = "https://pubsub.googleapis.com/v1"
_LISTING_FIELDS = "items(name,size,generation,timeCreated),prefixes,nextPageToken"


def open_url(url: str, bucket: str, prefix: str, identity: AzureInGoogle | None) -> "GcsStore":
    """Return the bucket at `url`."""
    if bucket == EMULATED_BUCKET and not _emulator():
        raise StoreError(describe_missing_emulator(url))
    return GcsStore(bucket, prefix, identity)


class GcsStore(CloudStore):
    """A bucket of Google Cloud Storage."""

    taken = frozenset({412})  # the status of a create whose name is already taken: Precondition Failed
    faults = (GoogleAPIError, GoogleAuthError, DataCorruption, InvalidResponse, HTTPError, OSError, TimeoutExpired)
    erasing_permission = "the role Storage Object User or Storage Admin"

    def __init__(self, bucket: str, prefix: str = "", identity: AzureInGoogle | None = None) -> None:
        super().__init__(f"gs://{bucket}", prefix)
        self._bucket_name = bucket
        self._identity = identity
        self._last_response = threading.local()
        self._try_connecting(lambda: self._bucket)

    @cached_property
    def _client(self) -> Any:
        client = connect(self._identity)
        stream_uploads(client._http)
        client._http.hooks["response"].append(self._remember_headers)
        return client

    @cached_property
    def _bucket(self) -> Any:
        return self._client.bucket(self._bucket_name)

    @property
    def _http(self) -> Any:
        return self._client._http  # the SDK hides response headers, and we need `Date`

    def _remember_headers(self, response: Any, **_: object) -> None:
        self._last_response.headers = response.headers

    def _call(self, key: str, call: Callable[[], _T], precondition_error: type[StoreError]) -> _T:
        def call_with_login() -> _T:
            with reporting_unreadable_responses(LOGIN_MODULES):
                return call()

        return super()._call(key, call_with_login, precondition_error)

    def _fault(self, error: Exception) -> Fault:
        """Translate an error of the SDK into the HTTP status and error code by which `CloudStore` handles it."""
        if isinstance(error, GoogleAuthError):
            return diagnose_login(error)
        if isinstance(error, TimeoutExpired):  # a credential configuration's program
            return outage(type(error).__name__)
        response = getattr(error, "response", None)
        status = getattr(error, "code", None) or getattr(response, "status_code", None)
        if not status:
            status = NO_RESPONSE if isinstance(error, _CONNECTION_ERRORS) else HTTPStatus.BAD_REQUEST
        if status == HTTPStatus.FORBIDDEN and response is not None and _would_replace(response):
            status = HTTPStatus.PRECONDITION_FAILED
        return Fault(int(status), _error_code(error, response))

    def _put(self, name: str, data: bytes, write_token: str) -> str:
        blob = self._bucket.blob(name)
        blob.metadata = {"mark": write_token}
        # Generation 0 means that the object must not exist yet.
        blob.upload_from_string(data, "application/octet-stream", if_generation_match=0, checksum="crc32c", **_NO_RETRY)
        return _generation(blob)

    def _overwrite(self, name: str, file: BinaryIO, size: int) -> None:
        blob = self._bucket.blob(name, chunk_size=PART)
        blob.upload_from_file(file, size=size, content_type="application/octet-stream", checksum="crc32c", **_NO_RETRY)

    def _head(self, name: str) -> CloudObject:
        blob = self._bucket.blob(name)
        blob.reload(**_NO_RETRY)
        return self._to_cloud_object(blob)

    def _to_cloud_object(self, blob: Any) -> CloudObject:
        write_token = (blob.metadata or {}).get("mark", "")
        return CloudObject(
            name=blob.name,
            size=blob.size or 0,  # Google's test server reports no size for an empty object
            version=_generation(blob),
            created=blob.time_created.timestamp(),
            now=date_of(self._last_response.headers),
            mark=write_token,
        )

    @contextmanager
    def _range(self, name: str, byte_range: str, version: str | None) -> Iterator[Ranged]:
        if version is not None and not version.isdecimal():
            raise VersionMismatch(f"{self._key(name)} in {self.url}: {version!r} is not a generation number")
        url = f"{self._client.api_endpoint}/download/storage/v1{self._bucket.blob(name).path}"
        query = {"alt": "media"}
        if version is not None:
            query["ifGenerationMatch"] = version
        options: dict[str, Any] = {"timeout": _NO_RETRY["timeout"], "allow_redirects": False, "stream": True}
        with self._http.get(url, params=query, headers={"Range": byte_range}, **options) as response:
            response.raise_for_status()
            yield Ranged(response.headers.get("Content-Range", ""), response.raw)

    def _page(self, prefix: str, delimiter: str, token: str | None) -> Page:
        listing = self._client.list_blobs(
            self._bucket,
            prefix=prefix,
            delimiter=delimiter or None,
            page_token=token,
            fields=_LISTING_FIELDS,
            **_NO_RETRY,
        )
        entries = [self._to_cloud_object(blob) for blob in next(listing.pages, ())]
        return Page(entries, sorted(listing.prefixes), listing.next_page_token)

    def _remove(self, name: str) -> None:
        self._bucket.blob(name).delete(**_NO_RETRY)

    def _list_stored_versions(self, prefix: str) -> Sequence[StoredVersion]:
        blobs = self._client.list_blobs(self._bucket, prefix=prefix, versions=True, **_NO_RETRY)
        return [
            StoredVersion(self._key(blob.name), _generation(blob), blob.size or 0, blob.time_deleted is None)
            for blob in blobs
        ]

    def _erase_version(self, name: str, version: StoredVersion) -> None:
        self._bucket.delete_blob(name, generation=int(version.id), **_NO_RETRY)

    def read_soft_delete_days(self) -> int | None:
        bucket = self._retry("", lambda: self._client.get_bucket(self._bucket.name, **_NO_RETRY))
        return math.ceil(int(bucket.soft_delete_policy.retention_duration_seconds or 0) / _DAY)

    def caller(self) -> str:
        credentials = self._call("", lambda: self._http.credentials, StoreError)
        for attribute in ("service_account_email", "account", "_audience"):
            identity = getattr(credentials, attribute, None)
            if identity:
                return str(identity)
        return type(credentials).__name__

    def find_missing_trigger(self, key: str) -> str | None:
        """Return why a new object at `key` would trigger no cloud function, or "" if it would trigger one.

        A trigger has two parts: the bucket notifies a Pub/Sub topic, and that topic has a subscription.
        """
        notifications = self._retry("", lambda: list(self._bucket.list_notifications(**_NO_RETRY)))  # "": no object key
        topics = set()
        for notification in notifications:
            event_types = notification.event_types  # a notification without any is sent for all types
            covers_new_objects = not event_types or "OBJECT_FINALIZE" in event_types
            if covers_new_objects and self._name(key).startswith(notification.blob_name_prefix or ""):
                topics.add(f"projects/{notification.topic_project}/topics/{notification.topic_name}")
        if not topics:
            return "the bucket has no notification for new objects under that prefix"
        subscribed = [self._retry("", partial(self._has_subscription, topic)) for topic in topics]
        if any(subscribed):
            return ""
        return f"no subscription to {' or '.join(sorted(topics))}, which the bucket notifies"

    def _has_subscription(self, topic: str) -> bool:
        response = self._http.get(f"{_PUBSUB_URL}/{topic}/subscriptions", timeout=_NO_RETRY["timeout"])
        response.raise_for_status()
        return bool(response.json().get("subscriptions"))

    def _protection(self, name: str) -> Protection:
        bucket = self._client.get_bucket(self._bucket.name, **_NO_RETRY)
        soft_delete_days = int(bucket.soft_delete_policy.retention_duration_seconds or 0) // _DAY
        retention_days = int(bucket.retention_period or 0) // _DAY
        return Protection(bool(bucket.versioning_enabled), soft_delete_days, retention_days)

    def _upload(self, name: str, size: int, write_token: str) -> Upload:
        blob = self._bucket.blob(name)
        blob.metadata = {"mark": write_token}
        url = blob.create_resumable_upload_session(
            "application/octet-stream", size=size, if_generation_match=0, **_NO_RETRY
        )
        return _ResumableUpload(self._http, url, size)


def _error_code(error: Exception, response: Any) -> str:
    """Return Google's code for a refusal that no permission would fix; otherwise the name of the SDK's error."""
    if response is not None and response.status_code == HTTPStatus.FORBIDDEN:
        if _ACTIVE_HOLD.search(response.content):  # its reason can be "forbidden", as for a missing permission
            return OBJECT_HOLD
        for code in (*REMEDIES, *RETENTIONS):  # the codes for which fedbucket has advice, such as "accountDisabled"
            if f'"{code}"'.encode() in response.content:
                return code
    return type(error).__name__


def _would_replace(response: Any) -> bool:
    """Return whether a create was denied because the object exists: replacing it needs the delete permission."""
    return response.request.method != "DELETE" and b"storage.objects.delete" in response.content


class _ResumableUpload:
    """A resumable upload. GCS drops an unfinished one after a week.

    `Blob.open` is not used, because it finishes the object even when an exception or the garbage collector closes it.
    """

    def __init__(self, http: Any, url: str, size: int) -> None:
        self._http = http
        self._url = url
        self._size = size
        self._checksum: Any = google_crc32c.Checksum()  # type: ignore[no-untyped-call]  # the CRC32C of all parts so far
        self._summed = 0  # bytes in `_checksum`
        self._part_offset = 0  # bytes in all completed parts
        self._stored: int | None = 0  # bytes that the store has; None after a lost response

    def send(self, part: bytes) -> None:
        """Upload the next part. A repeated call sends only the bytes that the store does not have yet."""
        end = self._part_offset + len(part)
        if self._summed < end:
            self._checksum.update(part)
            self._summed = end
        if self._stored is None:
            self._stored = self._request(f"bytes */{self._size}", b"")  # only asks how many bytes have arrived
        while self._stored < end:
            begin = self._stored
            unsent = part[begin - self._part_offset :]
            self._stored = None  # stays unknown if the request fails
            self._stored = self._request(f"bytes {begin}-{end - 1}/{self._size}", unsent)
            if self._stored <= begin:  # a partial write is normal, but without progress this would loop for ever
                raise StoreUnavailable(
                    f"an upload of {self._size} bytes made no progress: the store kept {self._stored} of {end} bytes"
                )
        self._part_offset = end

    def finish(self) -> None:
        """Nothing to do: the last byte has created the object."""

    def abort(self) -> None:
        self._http.delete(self._url, timeout=(CONNECT, READ))

    def close(self) -> None:
        """Nothing to release."""

    def _request(self, content_range: str, data: bytes) -> int:
        """Send one request of the upload, and return how many bytes the store has: all, once the object exists."""
        headers = {"Content-Range": content_range}
        if self._summed == self._size:  # the store then creates the object only if it has received these very bytes
            headers["X-Goog-Hash"] = f"crc32c={base64.b64encode(self._checksum.digest()).decode()}"
        response = self._http.put(
            self._url,
            data=data,
            headers=headers,
            timeout=(CONNECT, READ),
            allow_redirects=False,
        )
        if response.status_code != _UPLOAD_INCOMPLETE:
            response.raise_for_status()
            return self._size
        if "Range" in response.headers:  # such as "bytes=0-1023"
            _, _, last_byte = response.headers["Range"].rpartition("-")
            return int(last_byte) + 1
        return 0


def connect(identity: AzureInGoogle | None = None) -> Any:
    """Return the SDK's client, as this identity or else by Application Default Credentials."""
    endpoint = _emulator()
    options = {"api_endpoint": endpoint} if endpoint else None
    credentials = _credential(identity)
    session = AuthorizedSession(credentials, auth_request=open_token_transport())
    # No call needs a project.
    client = storage.Client(project=None, credentials=credentials, client_options=options, _http=session)
    # Disable this cache. Otherwise an SDK thread fetches the bucket's metadata for tracing, which needs a permission
    # that fedbucket's cloud functions lack.
    client._bucket_metadata_cache = None
    return client


def _emulator() -> str:
    """Return the emulator's URL, or '' without one. The SDK needs a scheme and no trailing slash."""
    host = os.environ.get("STORAGE_EMULATOR_HOST", "").rstrip("/")  # noqa: TID251 - read as the SDK does
    if not host or "://" in host:
        return host
    return f"http://{host}"


def _credential(identity: AzureInGoogle | None) -> Any:
    if identity is None:
        return _default_credential()
    from fedbucket.protocol.stores import azure_in_google  # only a cross-cloud identity needs Azure's package

    return azure_in_google.credential(identity.provider, identity.resource)


@cache
def _default_credential() -> Any:
    """Return this process's own credentials. All buckets share them, which saves identity and token requests."""
    if _emulator():
        return AnonymousCredentials()
    credentials, _ = google.auth.default()  # with scopes, it would already request a token, to look up the project
    check_universe_domain(credentials)
    return with_scopes_if_required(credentials, storage.Client.SCOPE)


def _generation(blob: Any) -> str:
    if blob.generation is None:  # without it, a later read could not ask for this version
        raise StoreError(f"{blob.name}: the store returned no generation number")
    return str(blob.generation)
