"""`s3://bucket[/prefix]`: Amazon S3 and compatible stores, through boto3.

Credentials come from boto3's default chain. A custom endpoint (MinIO, an emulator) is set by AWS_ENDPOINT_URL, or by
`endpoint_url` in ~/.aws/config. The store must honour `If-None-Match: *` on PutObject and CompleteMultipartUpload,
which `fedbucket doctor` checks.

A version is an ETag, followed in a versioned bucket by a colon and the version id. An ETag alone is forgeable, because
it is an MD5, for which collisions can be constructed.

A write token is a random value in the object's metadata, under "mark". After a lost response, `CloudStore` reads the
token to learn whether its own write succeeded.
"""

import base64
import hashlib
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property
from http import HTTPStatus
from threading import Lock
from typing import Any, BinaryIO, TypeVar

import boto3
from boto3.s3.transfer import TransferConfig
from botocore.config import Config
from botocore.exceptions import (
    BotoCoreError,
    ClientError,
    ConnectionError,  # noqa: A004
    HTTPClientError,
    IncompleteReadError,
    NoCredentialsError,
    ResponseStreamingError,
)
from botocore.parsers import ResponseParserError
from dateutil.parser import ParserError  # type: ignore[import-untyped]
from urllib3.exceptions import HTTPError

from fedbucket.protocol.errors import AccessDenied, AlreadyExists, StoreError, VersionMismatch
from fedbucket.protocol.faults import Fault
from fedbucket.protocol.stores.cloud import CloudObject, CloudStore, Page, Protection, StoredVersion
from fedbucket.protocol.stores.network_faults import reject_proxy_page
from fedbucket.protocol.stores.parts import Ranged, Upload
from fedbucket.protocol.stores.retries import CONNECT, NO_RESPONSE, OBJECT_LOCK, READ, SMALL_BODY, date_of
from fedbucket.protocol.stores.s3_login import diagnose_login, reporting_stale_credentials, watch_token_services
from fedbucket.protocol.stores.s3_renewal import confirming_sso_expiry, explain_expiry, watch_renewals
from fedbucket.protocol.stores.spool import Spool
from fedbucket.protocol.stores.token_responses import reporting_unreadable_responses

_T = TypeVar("_T")

_SETTINGS = Config(
    connect_timeout=CONNECT,
    read_timeout=READ,
    max_pool_connections=64,
    retries={"total_max_attempts": 1},  # `CloudStore` does all retrying
    request_checksum_calculation="when_required",  # the default sends trailers that older S3-compatible stores refuse
    response_checksum_validation="when_required",
)
_session = boto3.Session()  # shared, because it caches S3's service description, which takes 0.2 s to load
_session_lock = Lock()  # a session is not thread-safe, though the clients that it creates are
_CONFLICT = "ConditionalRequestConflict"
_LOCKED = re.compile("protected by object lock|WORM protected", re.IGNORECASE)  # as Amazon and MinIO word it
_CONNECTION_ERRORS = (ConnectionError, HTTPClientError, IncompleteReadError, ResponseStreamingError, HTTPError, OSError)


def open_url(url: str, bucket: str, prefix: str, identity: None) -> "S3Store":
    """Return the bucket at `url`."""
    return S3Store(bucket, prefix)


class S3Store(CloudStore):
    """A bucket of S3."""

    # The statuses that mean that the key exists already, or that the object has another version.
    taken = frozenset({412})  # Precondition Failed
    faults = (BotoCoreError, ClientError, HTTPError, OSError)
    erasing_permission = "the permissions s3:ListBucketVersions and s3:DeleteObjectVersion"

    def __init__(self, bucket: str, prefix: str = "") -> None:
        super().__init__(f"s3://{bucket}", prefix)
        self._bucket = bucket
        self._try_connecting(lambda: (self._client, self._uploader))

    @cached_property
    def _client(self) -> Any:
        return _connect()

    @cached_property
    def _uploader(self) -> Any:
        """A client for large bodies. urllib3 sends each block under the connect timeout, so that is longer here."""
        return _connect(_SETTINGS.merge(Config(connect_timeout=READ)))

    def _call(self, key: str, call: Callable[[], _T], precondition_error: type[StoreError]) -> _T:
        def call_with_login() -> _T:
            with (
                reporting_unreadable_responses(("botocore.credentials",), [ResponseParserError, ParserError]),
                reporting_stale_credentials(_session),
                confirming_sso_expiry(),
            ):
                return call()

        return super()._call(key, call_with_login, precondition_error)

    def refuses_overwrite(self, key: str) -> bool:
        """Return whether both a simple and a multipart upload fail to overwrite the object at `key`.

        Some stores honour `If-None-Match` on PutObject only.
        """
        if not super().refuses_overwrite(key):
            return False
        try:
            with self._writer_in_parts(key, size=1) as out:
                out.write(b"x")
        except AlreadyExists, AccessDenied:
            return True
        return False

    def _fault(self, error: Exception) -> Fault:
        login_fault = diagnose_login(error)
        if login_fault is not None:
            return login_fault
        if isinstance(error, ClientError):
            code = error.response["Error"]["Code"]
            status = _status(error)
            if _LOCKED.search(error.response["Error"].get("Message") or ""):  # its code is a general one
                return Fault(status, OBJECT_LOCK)
            # Report three transient errors as a lost response, so that they are retried: a concurrent upload of this
            # key (409), a stalled connection (RequestTimeout), and a body that was damaged in transit (BadDigest).
            if status == 409 or code in (_CONFLICT, "RequestTimeout", "BadDigest"):
                return Fault(NO_RESPONSE, code)
            return Fault(status, code)
        if isinstance(error, NoCredentialsError):
            return Fault(401, type(error).__name__, login="aws configure")
        if isinstance(error, _CONNECTION_ERRORS):
            return Fault(NO_RESPONSE, type(error).__name__)
        return Fault(400, type(error).__name__)  # any other error counts as a bad request, which is not retried

    def _put(self, name: str, data: bytes, write_token: str) -> str:
        client = self._uploader if len(data) > SMALL_BODY else self._client
        response = client.put_object(
            Bucket=self._bucket,
            Key=name,
            Body=data,
            ContentMD5=_md5(data),
            IfNoneMatch="*",
            Metadata={"mark": write_token},
        )
        return _version(response)

    def _overwrite(self, name: str, file: BinaryIO, size: int) -> None:
        self._uploader.upload_fileobj(file, self._bucket, name, Config=TransferConfig(use_threads=False))

    def _head(self, name: str) -> CloudObject:
        """Read an object's metadata. A denial (403) becomes "not found" (404) if a listing lacks the object."""
        try:
            response = self._client.head_object(Bucket=self._bucket, Key=name)
        except ClientError as error:
            if _status(error) == HTTPStatus.FORBIDDEN and not self._is_listed(name):
                error.response["ResponseMetadata"]["HTTPStatusCode"] = HTTPStatus.NOT_FOUND.value
            raise
        write_token = response["Metadata"].get("mark", "")
        version = _version(response)
        return CloudObject(
            name=name,
            size=response["ContentLength"],
            version=version,
            created=_creation_time(response),
            now=_now(response),
            mark=write_token,
            forgeable=not _has_version_id(version),
        )

    def _is_listed(self, name: str) -> bool:
        """Return whether a listing has the object. S3 may return 403 for a missing key under a prefix-scoped policy."""
        response = self._client.list_objects_v2(Bucket=self._bucket, Prefix=name, MaxKeys=1)
        return any(item["Key"] == name for item in response.get("Contents", []))

    @contextmanager
    def _range(self, name: str, byte_range: str, version: str | None) -> Iterator[Ranged]:
        condition = {}
        if version is not None:
            etag, _, _ = version.partition(":")
            condition["IfMatch"] = f'"{etag}"'
        response = self._client.get_object(Bucket=self._bucket, Key=name, Range=byte_range, **condition)
        with response["Body"] as body:
            # IfMatch compares only the ETag. A version id must match too.
            expects_version_id = version is not None and _has_version_id(version)
            if expects_version_id and version != _version(response):
                raise VersionMismatch(f"{self._key(name)} in {self.url}: replaced by another object of the same ETag")
            yield Ranged(response.get("ContentRange", ""), body)

    def _page(self, prefix: str, delimiter: str, token: str | None) -> Page:
        continuation = {"ContinuationToken": token} if token else {}
        response = self._client.list_objects_v2(Bucket=self._bucket, Prefix=prefix, Delimiter=delimiter, **continuation)
        now = _now(response)
        # A listing has no version ids, so its versions are bare ETags, which are forgeable.
        entries = [
            CloudObject(item["Key"], item["Size"], _version(item), _creation_time(item), now, forgeable=True)
            for item in response.get("Contents", [])
        ]
        folders = [item["Prefix"] for item in response.get("CommonPrefixes", [])]
        return Page(entries, folders, response.get("NextContinuationToken"))

    def _remove(self, name: str) -> None:
        self._client.delete_object(Bucket=self._bucket, Key=name)

    def _list_stored_versions(self, prefix: str) -> Sequence[StoredVersion]:
        try:
            return self._list_versions_and_markers(prefix)
        except ClientError as error:
            if _status(error) != HTTPStatus.NOT_IMPLEMENTED or self._reports_versioning():
                raise
            return []  # the store has no versions, as with Cloudflare R2

    def _reports_versioning(self) -> bool:
        """Return whether the bucket says that it has, or once had, versioning."""
        try:
            return self._client.get_bucket_versioning(Bucket=self._bucket).get("Status") in ("Enabled", "Suspended")
        except ClientError as error:
            if _status(error) not in (HTTPStatus.NOT_IMPLEMENTED, HTTPStatus.FORBIDDEN):
                raise
            return False

    def _list_versions_and_markers(self, prefix: str) -> Sequence[StoredVersion]:
        versions = []
        markers = []
        for page in self._client.get_paginator("list_object_versions").paginate(Bucket=self._bucket, Prefix=prefix):
            for item in page.get("Versions", []):
                versions.append(
                    StoredVersion(self._key(item["Key"]), item["VersionId"], item["Size"], item["IsLatest"])
                )
            for item in page.get("DeleteMarkers", []):
                markers.append(StoredVersion(self._key(item["Key"]), item["VersionId"], size=0, is_current=False))
        return versions + markers  # erasing a delete marker first would restore its object

    def _erase_version(self, name: str, version: StoredVersion) -> None:
        self._client.delete_object(Bucket=self._bucket, Key=name, VersionId=version.id)

    def read_soft_delete_days(self) -> int | None:
        return 0

    def caller(self) -> str:
        credentials = self._call("", _session.get_credentials, StoreError)
        if credentials:
            return self._call("", lambda: f"access key {credentials.access_key}", StoreError)
        return "nobody"

    def _protection(self, name: str) -> Protection:
        versioning = self._client.get_bucket_versioning(Bucket=self._bucket)
        return Protection(versions=versioning.get("Status") == "Enabled")

    def _upload(self, name: str, size: int, write_token: str) -> Upload:
        return _Multipart(self._uploader, {"Bucket": self._bucket, "Key": name}, write_token)


class _Multipart:
    """A multipart upload. If its process crashes, the bucket's lifecycle rule removes the unfinished upload.

    After a 409 on completion, S3 requires a new upload with every part sent again. A `Spool` therefore keeps a
    temporary copy of the parts.
    """

    def __init__(self, client: Any, bucket_and_key: dict[str, str], write_token: str) -> None:
        self._client = client
        self._bucket_and_key = bucket_and_key
        self._write_token = write_token
        self._begin()
        self._spool = Spool()
        self._part_size = 0
        self._must_restart = False

    def send(self, part: bytes) -> None:
        self._send_part(part)
        self._spool.append(part)
        self._part_size = max(self._part_size, len(part))  # only the last part is shorter

    def finish(self) -> None:
        if self._must_restart:
            self._restart()
        parts = {"Parts": self._parts}
        try:
            self._client.complete_multipart_upload(**self._upload_arguments, MultipartUpload=parts, IfNoneMatch="*")
        except ClientError as error:
            # S3 may also report the conflict in the body of a 200 response. The caller retries `finish`.
            self._must_restart = _status(error) == 409 or error.response["Error"]["Code"] == _CONFLICT
            raise

    def abort(self) -> None:
        self._client.abort_multipart_upload(**self._upload_arguments)

    def close(self) -> None:
        self._spool.close()

    def _begin(self) -> None:
        upload = self._client.create_multipart_upload(**self._bucket_and_key, Metadata={"mark": self._write_token})
        self._upload_arguments = {**self._bucket_and_key, "UploadId": upload["UploadId"]}
        self._parts: list[dict[str, object]] = []

    def _send_part(self, part: bytes) -> None:
        number = len(self._parts) + 1
        response = self._client.upload_part(
            **self._upload_arguments, PartNumber=number, Body=part, ContentMD5=_md5(part)
        )
        self._parts.append({"PartNumber": number, "ETag": response["ETag"]})

    def _restart(self) -> None:
        with suppress(ClientError):  # the store may have dropped it already
            self.abort()
        self._begin()
        for part in self._spool.read_parts(self._part_size):
            self._send_part(part)
        self._must_restart = False


def forget_login() -> None:
    """Let new stores look for credentials again. A session keeps the first that it finds."""
    global _session
    with _session_lock:
        _session = boto3.Session()


def _connect(settings: Config | None = None) -> Any:
    with _session_lock:
        watch_token_services(_session)
        watch_renewals(_session)
        client = _session.client("s3", config=settings or _SETTINGS)
    client.meta.events.register_first("before-parse.s3", _check_response)
    explain_expiry(_session, client)
    return client


def _check_response(response_dict: dict[str, Any], **_: object) -> None:
    reject_proxy_page(response_dict["status_code"], response_dict["headers"])


def _status(error: ClientError) -> int:
    return int(error.response["ResponseMetadata"]["HTTPStatusCode"])


def _md5(data: bytes) -> str:
    """Return the Content-MD5 of a body: a bucket with Object Lock accepts no upload without a digest."""
    return base64.b64encode(hashlib.md5(data, usedforsecurity=False).digest()).decode()


def _version(response: dict[str, Any]) -> str:
    etag = str(response["ETag"]).strip('"')
    version_id = response.get("VersionId", "null")
    if version_id == "null":  # created while versioning was off
        return etag
    return f"{etag}:{version_id}"


def _has_version_id(version: str) -> bool:
    return ":" in version


def _creation_time(response: dict[str, Any]) -> float:
    # Truncate to whole seconds, so that a listing agrees with a HEAD request, which is less precise.
    return float(int(response["LastModified"].timestamp()))


def _now(response: dict[str, Any]) -> float:
    return date_of(response["ResponseMetadata"]["HTTPHeaders"])
