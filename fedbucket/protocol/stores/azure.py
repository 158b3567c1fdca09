"""`az://account/container[/prefix]`: Azure Blob Storage, through azure-storage-blob.

Credentials come from an identity in the settings, or else from azure-identity's DefaultAzureCredential. For the account
that AZURE_STORAGE_CONNECTION_STRING names, that string is used instead (Azurite, sovereign clouds, access by key). A
string without a key or a SAS token, such as `AccountName=a;BlobEndpoint=https://a.blob.core.chinacloudapi.cn`, sets
only the endpoint.

An object's version is its ETag. Its metadata field "mark" holds the *write token*, a random value by which a writer
recognises its own object after a lost response. `CloudStore` has the retries and the logic that all clouds share.
"""

import base64
import json
import os
import re
import uuid
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from email.utils import formatdate, parsedate_to_datetime
from functools import cache
from http import HTTPStatus
from typing import Any, BinaryIO

from azure.core import MatchConditions
from azure.core.credentials import TokenCredential
from azure.core.exceptions import (
    AzureError,
    ClientAuthenticationError,
    HttpResponseError,
    ResourceExistsError,
    ServiceRequestError,
    ServiceResponseError,
)
from azure.core.pipeline import Pipeline
from azure.core.pipeline.policies import BearerTokenCredentialPolicy
from azure.core.pipeline.transport import HttpRequest, RequestsTransport
from azure.storage.blob import BlobBlock, BlobPrefix, BlobServiceClient
from requests import Session
from urllib3.exceptions import HTTPError

from fedbucket.protocol.errors import NotFound, StoreError
from fedbucket.protocol.faults import Fault
from fedbucket.protocol.settings.identity import AzureInAzure, GoogleInAzure
from fedbucket.protocol.stores import azure_in_azure
from fedbucket.protocol.stores.azure_login import DefaultLogin
from fedbucket.protocol.stores.cloud import CloudObject, CloudStore, Page, Protection, StoredVersion
from fedbucket.protocol.stores.parts import PART, PUT_BLOB_LIMIT, Ranged, Upload
from fedbucket.protocol.stores.retries import CONNECT, NO_RESPONSE, READ, WRONG_CLOCK, date_of
from fedbucket.protocol.stores.spool import Spool
from fedbucket.protocol.stores.transport import stream_uploads
from fedbucket.protocol.stores.urls import EMULATED_BUCKET, describe_missing_emulator

_Identity = GoogleInAzure | AzureInAzure

_CREATE_ONLY: dict[str, Any] = {"match_condition": MatchConditions.IfMissing}
_CLOCK_TOLERANCE = 15 * 60  # seconds by which Azure lets a request's date differ from its own
_SCOPE = "https://storage.azure.com/.default"
# Such as "https://account.queue.core.windows.net/queue", or an emulator's "http://127.0.0.1:10001/account/queue".
_QUEUE_URL = re.compile(
    r"https?://"
    r"(?:[\d.:]+/)?"  # an emulator's IP address and port
    r"(?P<account>\w+)"
    r"[^/]*"  # the rest of the host name
    r"/(?P<queue>[\w-]+)"
)
_TIMEOUTS: dict[str, Any] = {"connection_timeout": CONNECT, "read_timeout": READ}
_CLIENT_OPTIONS: dict[str, Any] = {
    **_TIMEOUTS,
    "retry_total": 0,  # `CloudStore` does the retries
    # Always one Put Blob request. The SDK's own block upload names blocks by index, so two writers' blocks could mix.
    "max_single_put_size": PUT_BLOB_LIMIT,
}


def open_url(url: str, bucket: str, prefix: str, identity: _Identity | None) -> "AzureStore":
    """Return the container at `url`."""
    account, _, container = bucket.partition("/")
    connection = os.environ.get("AZURE_STORAGE_CONNECTION_STRING", "")  # noqa: TID251 - read as the SDKs do
    # This container name stands for a local emulator, which can be reached only through the connection string.
    if container == EMULATED_BUCKET and f"AccountName={account};" not in connection:
        raise StoreError(describe_missing_emulator(url))
    return AzureStore(account, container, prefix, identity)


def clear_queue(url: str) -> None:
    """Remove all messages of a storage queue, such as `https://account.queue.core.windows.net/queue`.

    Raises:
        StoreError: the URL is invalid, the queue is missing or unreachable, or the permission is missing.
    """
    match = _QUEUE_URL.fullmatch(url)
    if match is None:
        raise StoreError(f"{url}: expected the URL of a queue, such as https://account.queue.core.windows.net/queue")
    account, queue = match.groups()
    try:
        # A queue is not a container, but the store supplies the account's credentials and the retries.
        AzureStore(account, queue).clear_queue(url)
    except NotFound as error:
        raise StoreError(f"{url}: there is no such queue") from error


class AzureStore(CloudStore):
    """A container of Azure Blob Storage."""

    taken = frozenset({412, "BlobAlreadyExists", "UnauthorizedBlobOverwrite"})  # how a failed precondition is reported
    faults = (AzureError, HTTPError, OSError)
    single = 64 * 2**20  # bytes; a larger stream is spooled to a temporary file
    largest_put = PUT_BLOB_LIMIT
    erasing_permission = (
        'the role Storage Blob Data Owner, or the narrower role "erase versions" that operators get from '
        "`terraform apply`"
    )

    def __init__(self, account: str, container: str, prefix: str = "", identity: _Identity | None = None) -> None:
        super().__init__(f"az://{account}/{container}", prefix)
        client = self._call(
            key="", call=lambda: _connect(account, _credential(identity)), precondition_error=StoreError
        )
        self._service = client
        self._container = client.get_container_client(container)
        self._pipeline = _make_pipeline(self._container.credential)

    def _fault(self, error: Exception) -> Fault:
        """Translate an error of the SDK into the HTTP status and error code by which `CloudStore` handles it."""
        if not isinstance(error, HttpResponseError):
            if isinstance(error, ServiceRequestError | ServiceResponseError | HTTPError | OSError):
                return Fault(NO_RESPONSE, type(error).__name__)
            return Fault(400, type(error).__name__)  # treat any other error as a bad request

        response: Any = error.response
        header_code = response.headers.get("x-ms-error-code") if response else None
        code = getattr(error, "error_code", None) or header_code or type(error).__name__
        if code == "InvalidBlockList":  # another writer's commit or put has discarded our blocks
            return Fault(404, code)  # `CloudStore` treats a 404 as an upload that no longer exists
        if code == "AuthenticationFailed" and _is_clock_wrong(response):
            return Fault(403, WRONG_CLOCK)

        status = error.status_code or NO_RESPONSE
        if isinstance(error, ClientAuthenticationError) and status != HTTPStatus.FORBIDDEN:
            status = 401  # the login failed, possibly before any request reached the store
        code_text = str(getattr(code, "value", code))  # the SDK's own codes are members of an enum
        return Fault(status, code_text)

    def _put(self, name: str, data: bytes, write_token: str) -> str:
        blob = self._container.get_blob_client(name)
        try:
            with _report_denial_as_existing(blob):
                response = blob.upload_blob(data, metadata={"mark": write_token}, **_CREATE_ONLY)
                return _version(response["etag"])
        except ResourceExistsError:
            if blob.exists():
                raise
        # The conflict came from a crashed writer's uncommitted blocks. They can make Put Blob fail for a week, but a
        # block upload still works.
        blocks = _Blocks(blob, write_token)
        for offset in range(0, len(data), PART):  # Azure's limit for one block is lower than for Put Blob
            blocks.send(data[offset : offset + PART])
        return blocks.finish()

    def _overwrite(self, name: str, file: BinaryIO, size: int) -> None:
        blob = self._container.get_blob_client(name)
        blocks = []
        for _offset in range(0, size, PART):
            block = _new_block_id()
            blob.stage_block(block, file.read(PART))
            blocks.append(BlobBlock(block))
        blob.commit_block_list(blocks)

    def _head(self, name: str) -> CloudObject:
        clock = _Clock()
        properties = self._container.get_blob_client(name).get_blob_properties(raw_response_hook=clock)
        metadata = properties.metadata or {}
        return _to_cloud_object(properties, clock.now, metadata.get("mark", ""))

    @contextmanager
    def _range(self, name: str, byte_range: str, version: str | None) -> Iterator[Ranged]:
        headers = {
            "x-ms-range": byte_range,
            "x-ms-version": self._container.api_version,
            "x-ms-date": formatdate(usegmt=True),
        }
        if version is not None:
            headers["If-Match"] = f'"{version}"'
        request = HttpRequest("GET", self._container.get_blob_client(name).url, headers)
        sdk_response = self._pipeline.run(request, stream=True).http_response
        with sdk_response.internal_response as response:  # the underlying `requests` response
            if sdk_response.status_code >= HTTPStatus.BAD_REQUEST:
                raise HttpResponseError(response=sdk_response)
            yield Ranged(sdk_response.headers.get("Content-Range", ""), response.raw)

    def _page(self, prefix: str, delimiter: str, token: str | None) -> Page:
        clock = _Clock()
        listing: Any
        if delimiter:
            listing = self._container.walk_blobs(prefix, delimiter=delimiter, raw_response_hook=clock)
        else:
            listing = self._container.list_blobs(prefix, raw_response_hook=clock)
        pages = listing.by_page(token)
        entries = []
        folders = []
        for blob in next(pages, ()):
            if isinstance(blob, BlobPrefix):
                folders.append(blob.name)
            else:
                entries.append(_to_cloud_object(blob, clock.now))
        return Page(entries, folders, pages.continuation_token)

    def _remove(self, name: str) -> None:
        self._container.delete_blob(name)

    def _list_stored_versions(self, prefix: str) -> Sequence[StoredVersion]:
        blobs: Any = self._container.list_blobs(prefix, include=["versions"])
        return [
            StoredVersion(self._key(blob.name), blob.version_id, blob.size, bool(blob.is_current_version))
            for blob in blobs
            if blob.version_id  # a blob that was created without versioning has none
        ]

    def _erase_version(self, name: str, version: StoredVersion) -> None:
        if version.is_current:  # Azure deletes only earlier versions by their id
            self._remove(name)
        self._container.delete_blob(name, version_id=version.id)

    def read_soft_delete_days(self) -> int | None:
        policy = self._retry("", self._service.get_service_properties)["delete_retention_policy"]
        return int(policy.days) if policy and policy.enabled else 0

    def clear_queue(self, url: str) -> None:
        """Remove all messages of a queue of this account."""

        def clear() -> None:
            headers = {"x-ms-version": self._container.api_version, "x-ms-date": formatdate(usegmt=True)}
            response = self._pipeline.run(HttpRequest("DELETE", f"{url}/messages", headers)).http_response
            if response.status_code >= HTTPStatus.BAD_REQUEST:
                raise HttpResponseError(response=response)

        self._retry("", clear)  # "": no object key

    def caller(self) -> str:
        credential = self._container.credential
        if not hasattr(credential, "get_token"):
            return "whoever has the account's key"
        token = self._call(key="", call=lambda: credential.get_token(_SCOPE).token, precondition_error=StoreError)
        payload = token.split(".")[1]  # a JWT is header.payload.signature
        padding = "=" * (-len(payload) % 4)  # base64 needs a multiple of four characters, and a JWT omits the padding
        claims = json.loads(base64.urlsafe_b64decode(payload + padding))
        principal_name = claims.get("upn")
        object_id = claims.get("oid")
        subject = claims.get("sub")
        return str(principal_name or object_id or subject)

    def _protection(self, name: str) -> Protection:
        properties: Any = self._container.get_blob_client(name).get_blob_properties()
        return Protection(versions=properties.version_id is not None)

    def _upload(self, name: str, size: int, write_token: str) -> Upload:
        blob = self._container.get_blob_client(name)
        if size <= PUT_BLOB_LIMIT:
            return _PutBlob(blob, self._pipeline, write_token)
        return _Blocks(blob, write_token)


class _PutBlob:
    """An upload that collects its parts in a temporary file (a spool), and sends them in a single Put Blob request.

    Put Blob needs only the "add" permission. A block upload needs "write", which would also allow overwriting.

    The request is built here because the SDK reads a whole Put Blob into memory.
    """

    def __init__(self, blob: Any, pipeline: Pipeline[HttpRequest, Any], write_token: str) -> None:
        self._blob = blob
        self._pipeline = pipeline
        self._write_token = write_token
        self._spool = Spool()

    def send(self, part: bytes) -> None:
        self._spool.append(part)

    def finish(self) -> None:
        """Send the spooled bytes in one request that fails if the blob exists."""
        headers = {
            "Content-Length": str(self._spool.size),
            "Content-Type": "application/octet-stream",
            "If-None-Match": "*",
            "x-ms-blob-type": "BlockBlob",
            "x-ms-date": formatdate(usegmt=True),
            "x-ms-meta-mark": self._write_token,
            "x-ms-version": self._blob.api_version,
        }
        request = HttpRequest("PUT", self._blob.url, headers)
        request.set_streamed_data_body(self._spool.rewind())
        response = self._pipeline.run(request).http_response
        if response.status_code == HTTPStatus.CONFLICT and not self._blob.exists():
            # A crashed writer's uncommitted blocks hold the name, as in `_put`.
            blocks = _Blocks(self._blob, self._write_token)
            for part in self._spool.read_parts(PART):
                blocks.send(part)
            blocks.finish()
        elif response.status_code != HTTPStatus.CREATED:
            with _report_denial_as_existing(self._blob):
                raise HttpResponseError(response=response)

    def abort(self) -> None:
        """Nothing to do: an incomplete Put Blob leaves nothing."""

    def close(self) -> None:
        self._spool.close()


class _Blocks:
    """A block upload. Random block names keep two writers apart; Azure drops uncommitted blocks after a week."""

    def __init__(self, blob: Any, write_token: str) -> None:
        self._blob = blob
        self._write_token = write_token
        self._block_ids: list[str] = []

    def send(self, part: bytes) -> None:
        block = _new_block_id()
        # `retries.py` turns this error code into advice on how to permit block uploads.
        with _report_denial_as_existing(self._blob, code_if_absent="StagedBlocksDenied"):
            self._blob.stage_block(block, part)
        self._block_ids.append(block)

    def finish(self) -> str:
        blocks = [BlobBlock(block_id) for block_id in self._block_ids]
        with _report_denial_as_existing(self._blob):
            response = self._blob.commit_block_list(blocks, metadata={"mark": self._write_token}, **_CREATE_ONLY)
        return _version(response["etag"])

    def abort(self) -> None:
        """Nothing to do: only a commit could remove uncommitted blocks."""

    def close(self) -> None:
        """Nothing to release."""


def _new_block_id() -> str:
    return base64.b64encode(uuid.uuid4().bytes).decode()


@contextmanager
def _report_denial_as_existing(blob: Any, code_if_absent: str | None = None) -> Iterator[None]:
    """In this context, report a 403 on an existing blob as "already exists".

    Azure may check permissions before the precondition. A caller that may only add blobs then gets a 403 for an
    existing blob, because it lacks the permission to replace that blob.

    Args:
        code_if_absent: the error code to report for a 403 on a blob that does not exist; None keeps Azure's own.
    """
    try:
        yield
    except HttpResponseError as error:
        denied: Any = error  # the storage SDK adds `error_code`, which the class does not declare
        if error.status_code == HTTPStatus.FORBIDDEN:
            code = "BlobAlreadyExists" if blob.exists() else code_if_absent
            if code is not None:
                denied.error_code = code
        raise


class _Clock:
    """A response hook that reads the store's current time from the Date header of the last response."""

    headers: Mapping[str, str]

    def __call__(self, response: Any) -> None:
        self.headers = response.http_response.headers

    @property
    def now(self) -> float:
        return date_of(self.headers)


def _is_clock_wrong(response: Any) -> bool:
    """Return whether the dates of a request and its response differ by more than Azure allows.

    Azure states this cause only in the response's body, and a response to HEAD has no body.
    """
    sent = response.request.headers.get("x-ms-date")
    if sent is None or "date" not in response.headers:
        return False
    skew = parsedate_to_datetime(sent).timestamp() - date_of(response.headers)
    return abs(skew) > _CLOCK_TOLERANCE


def _credential(identity: _Identity | None) -> TokenCredential | None:
    if identity is None:
        return None
    if isinstance(identity, AzureInAzure):
        return azure_in_azure.credential(identity.tenant, identity.client)
    from fedbucket.protocol.stores import google_in_azure  # only a cross-cloud identity needs Google's package

    return google_in_azure.credential(identity.tenant, identity.client)


def _connect(account: str, credential: TokenCredential | None) -> BlobServiceClient:
    """Return the SDK's client for an account, from the connection string if that names the same account."""
    connection_string = os.environ.get("AZURE_STORAGE_CONNECTION_STRING", "")  # noqa: TID251 - read as the SDKs do
    settings = {}
    for part in connection_string.split(";"):
        name, _, value = part.partition("=")
        settings[name] = value

    if settings.get("AccountName") != account:
        url = f"https://{account}.blob.core.windows.net"
        return BlobServiceClient(
            url, credential or _default_credential(), session=stream_uploads(Session()), **_CLIENT_OPTIONS
        )
    has_secret = "AccountKey" in settings or "SharedAccessSignature" in settings
    if not credential and not has_secret:
        credential = _default_credential()
    return BlobServiceClient.from_connection_string(
        connection_string, credential, session=stream_uploads(Session()), **_CLIENT_OPTIONS
    )


@cache
def _default_credential() -> DefaultLogin:
    """Return this process's own credential. All buckets share it, and so its cached token."""
    return DefaultLogin(**_TIMEOUTS)


def _make_pipeline(credential: Any) -> Pipeline[HttpRequest, Any]:
    """Return a pipeline that authorises requests as the SDK does. A SAS token in the URL needs no policy."""
    policies: list[Any] = []
    if hasattr(credential, "get_token"):
        policies.append(BearerTokenCredentialPolicy(credential, _SCOPE))
    elif credential:
        policies.append(credential)  # the SDK's credential for an account key is itself a policy
    transport = RequestsTransport(session=stream_uploads(Session()), **_TIMEOUTS)
    return Pipeline(transport, policies)


def _to_cloud_object(blob: Any, now: float, write_token: str = "") -> CloudObject:
    return CloudObject(blob.name, blob.size, _version(blob.etag), blob.last_modified.timestamp(), now, write_token)


def _version(etag: str) -> str:
    return etag.strip('"')
