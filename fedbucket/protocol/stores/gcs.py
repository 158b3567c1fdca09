"""`gs://bucket[/prefix]`: Google Cloud Storage, through google-cloud-storage.

Credentials come from an identity in the settings, or else from Application Default Credentials. STORAGE_EMULATOR_HOST
selects an emulator, which needs none, and GOOGLE_CLOUD_UNIVERSE_DOMAIN a sovereign cloud. A version is a generation.
"""

import os
import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache, partial
from typing import Any, BinaryIO

from google.api_core.exceptions import GoogleAPIError
from google.auth.exceptions import DefaultCredentialsError, GoogleAuthError, OAuthError, RefreshError, TransportError
from google.cloud import storage
from google.cloud.storage.exceptions import DataCorruption, InvalidResponse
from urllib3.exceptions import HTTPError

from fedbucket.protocol.errors import StoreError, StoreUnavailable, VersionMismatch
from fedbucket.protocol.settings import AzureInGoogle
from fedbucket.protocol.stores.cloud import CloudStore, Entry, Page, Protection
from fedbucket.protocol.stores.parts import PART, Ranged, Upload
from fedbucket.protocol.stores.retries import CONNECT, READ, REMEDIES, WRONG_CLOCK, Fault, date_of
from fedbucket.protocol.stores.transport import stream_uploads
from fedbucket.protocol.stores.urls import EMULATED_BUCKET, describe_missing_emulator

_ONCE: dict[str, Any] = {"retry": None, "timeout": (CONNECT, READ)}
_DROPPED = (HTTPError, OSError, TransportError, DataCorruption)
_DAY = 24 * 3600
_PUBSUB = "https://pubsub.googleapis.com/v1"
_FIELDS = "items(name,size,generation,timeCreated),prefixes,nextPageToken"


def open_url(url: str, bucket: str, prefix: str, identity: AzureInGoogle | None) -> "GcsStore":
    """Return the bucket at `url`."""
    if bucket == EMULATED_BUCKET and not _emulator():
        raise StoreError(describe_missing_emulator(url))
    return GcsStore(bucket, prefix, identity)


class GcsStore(CloudStore):
    """A bucket of Google Cloud Storage."""

    taken = frozenset({412})
    faults = (GoogleAPIError, GoogleAuthError, DataCorruption, InvalidResponse, HTTPError, OSError)

    def __init__(self, bucket: str, prefix: str = "", identity: AzureInGoogle | None = None) -> None:
        super().__init__(f"gs://{bucket}", prefix)
        self._client: Any = self._call("", lambda: connect(identity), StoreError)
        self._bucket = self._client.bucket(bucket)
        self._http = self._client._http  # the SDK hides response headers, and we need `Date`
        stream_uploads(self._http)
        self._http.hooks["response"].append(self._note)
        self._last = threading.local()

    def _note(self, response: Any, **_: object) -> None:
        self._last.headers = response.headers

    def _fault(self, error: Exception) -> Fault:
        response = getattr(error, "response", None)
        status = getattr(error, "code", None) or getattr(response, "status_code", None)
        # Of a token service's error, only the code is repeated.
        reason = re.match(r"Error code (\w+)", str(next(iter(error.args), "")))
        if not status:
            dropped = isinstance(error, _DROPPED) or (isinstance(error, OAuthError) and not reason)
            refusal = 401 if isinstance(error, GoogleAuthError) else 400
            status = 0 if dropped else refusal
        if status == 403 and response is not None and _would_replace(response):
            status = 412
        found_none = type(error) is DefaultCredentialsError  # its subclasses mean that credentials were refused
        login = "gcloud auth application-default login" if found_none else None
        return Fault(int(status), reason[1] if reason else _error_code(error, response), login)

    def _put(self, name: str, data: bytes, mark: str) -> str:
        blob = self._bucket.blob(name)
        blob.metadata = {"mark": mark}
        blob.upload_from_string(data, "application/octet-stream", if_generation_match=0, checksum="crc32c", **_ONCE)
        return _generation(blob)

    def _overwrite(self, name: str, file: BinaryIO, size: int) -> None:
        blob = self._bucket.blob(name, chunk_size=PART)
        blob.upload_from_file(file, size=size, content_type="application/octet-stream", checksum="crc32c", **_ONCE)

    def _head(self, name: str) -> Entry:
        blob = self._bucket.blob(name)
        blob.reload(**_ONCE)
        return self._entry(blob)

    def _entry(self, blob: Any) -> Entry:
        mark = (blob.metadata or {}).get("mark", "")
        # Google's test server reports no size for an empty object.
        return Entry(
            blob.name,
            blob.size or 0,
            _generation(blob),
            blob.time_created.timestamp(),
            date_of(self._last.headers),
            mark,
        )

    @contextmanager
    def _range(self, name: str, wanted: str, version: str | None) -> Iterator[Ranged]:
        if version is not None and not version.isdecimal():
            raise VersionMismatch(f"{self._key(name)} in {self.url}: {version!r} is not a generation number")
        url = f"{self._client.api_endpoint}/download/storage/v1{self._bucket.blob(name).path}"
        query = {"alt": "media"} | ({} if version is None else {"ifGenerationMatch": version})
        asked: dict[str, Any] = {"timeout": _ONCE["timeout"], "allow_redirects": False, "stream": True}
        with self._http.get(url, params=query, headers={"Range": wanted}, **asked) as answer:
            answer.raise_for_status()
            yield Ranged(answer.headers.get("Content-Range", ""), answer.raw)

    def _page(self, prefix: str, delimiter: str, token: str | None) -> Page:
        listing = self._client.list_blobs(
            self._bucket, prefix=prefix, delimiter=delimiter or None, page_token=token, fields=_FIELDS, **_ONCE
        )
        entries = [self._entry(blob) for blob in next(listing.pages, ())]
        return Page(entries, sorted(listing.prefixes), listing.next_page_token)

    def _remove(self, name: str) -> None:
        self._bucket.blob(name).delete(**_ONCE)

    def caller(self) -> str:
        mine = self._client._credentials
        found = (getattr(mine, name, None) for name in ("service_account_email", "account", "_audience"))
        return next(filter(None, found), type(mine).__name__)

    def find_missing_trigger(self, key: str) -> str | None:
        notifications = self._retry("", lambda: list(self._bucket.list_notifications(**_ONCE)))
        topics = {
            f"projects/{each.topic_project}/topics/{each.topic_name}"
            for each in notifications
            if self._name(key).startswith(each.blob_name_prefix or "")
        }
        if not topics:
            return "the bucket has no notification for new objects under that prefix"
        subscribed = [self._retry("", partial(self._subscribed, topic)) for topic in topics]
        if any(subscribed):
            return ""
        return f"no subscription to {' or '.join(sorted(topics))}, which the bucket notifies"

    def _subscribed(self, topic: str) -> bool:
        answer = self._http.get(f"{_PUBSUB}/{topic}/subscriptions", timeout=_ONCE["timeout"])
        answer.raise_for_status()
        return bool(answer.json().get("subscriptions"))

    def _protection(self, name: str) -> Protection:
        bucket = self._client.get_bucket(self._bucket.name, **_ONCE)
        kept = (bucket.soft_delete_policy.retention_duration_seconds, bucket.retention_period)
        return Protection(bool(bucket.versioning_enabled), *(int(seconds or 0) // _DAY for seconds in kept))

    def _upload(self, name: str, size: int, mark: str) -> Upload:
        blob = self._bucket.blob(name)
        blob.metadata = {"mark": mark}
        url = blob.create_resumable_upload_session(
            "application/octet-stream", size=size, if_generation_match=0, **_ONCE
        )
        return _Session(self._http, url, size)


def _error_code(error: Exception, answer: Any) -> str:
    """Return Google's code for a refusal that no permission would fix; otherwise the name of the SDK's error."""
    if isinstance(error, RefreshError) and re.search(r"invalid_grant.*\biat\b", str(error)):
        return WRONG_CLOCK  # "iat" is the time at which this machine signed its request for a token
    if isinstance(error, RefreshError) and re.match("invalid_grant|Reauthentication", str(next(iter(error.args), ""))):
        return "ExpiredLogin"  # a user's login
    if answer is not None and answer.status_code == 403:
        said = answer.content
    else:
        said = b""
    return next((word for word in REMEDIES if f'"{word}"'.encode() in said), type(error).__name__)


def _would_replace(answer: Any) -> bool:
    """Return whether a create was denied because the object exists: replacing it needs the delete permission."""
    return answer.request.method != "DELETE" and b"storage.objects.delete" in answer.content


class _Session:
    """A resumable upload. GCS drops an unfinished one after a week.

    `Blob.open` is not used, because it finishes the object even when an exception or the garbage collector closes it.
    """

    def __init__(self, http: Any, url: str, size: int) -> None:
        self._http = http
        self._url = url
        self._size = size
        self._sent = 0
        self._there: int | None = 0  # bytes that the store has; None after a lost response

    def send(self, part: bytes) -> None:
        end = self._sent + len(part)
        if self._there is None:
            self._there = self._request(f"bytes */{self._size}", b"")
        while (begin := self._there) < end:
            self._there = None
            self._there = self._request(f"bytes {begin}-{end - 1}/{self._size}", part[begin - self._sent :])
            if self._there <= begin:  # a partial write is normal, but without progress this would loop for ever
                raise StoreUnavailable(f"an upload of {self._size} bytes: the store kept {self._there} of {end}")
        self._sent = end

    def finish(self) -> None:
        """Nothing to do: the last byte has created the object."""

    def abort(self) -> None:
        self._http.delete(self._url, timeout=(CONNECT, READ))

    def close(self) -> None:
        """Nothing to release."""

    def _request(self, content_range: str, data: bytes) -> int:
        """Return how many bytes the store has; all of them once it has created the object."""
        answer = self._http.put(
            self._url,
            data=data,
            headers={"Content-Range": content_range},
            timeout=(CONNECT, READ),
            allow_redirects=False,
        )
        if answer.status_code != 308:
            answer.raise_for_status()
            return self._size
        if "Range" in answer.headers:
            return int(answer.headers["Range"].rpartition("-")[2]) + 1
        return 0


def connect(identity: AzureInGoogle | None = None) -> Any:
    """Return the SDK's client, as this identity or else by Application Default Credentials."""
    endpoint = _emulator()
    client = storage.Client(  # no call needs a project
        project=None, credentials=_credential(identity), client_options={"api_endpoint": endpoint} if endpoint else None
    )
    # Otherwise a thread fetches the bucket's metadata for tracing, which needs a permission that no function has.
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
    return storage.Client(project=None)._credentials


def _generation(blob: Any) -> str:
    if blob.generation is None:  # a precondition of None would make a write unconditional
        raise StoreError(f"{blob.name}: the store returned no generation number")
    return str(blob.generation)
