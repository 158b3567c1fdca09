"""The Cloud Storage emulator: `python -m fedbucket.local.emulators.stores.gcs PORT [FOLDER]`.

gcp-storage-emulator ignores preconditions, serves one request at a time, does not paginate, and sends no generation
with a download. This request handler adds atomic preconditions, a thread per connection, pages, generations, and
resumable uploads that can be cancelled and queried. It responds as Google's own test server does
(https://github.com/googleapis/storage-testbench); `tests/local/emulators/test_gcs_answers.py` compares the two.

For every created or overwritten object, it prints the object's metadata (its "resource") as one JSON line. With FOLDER,
acknowledged objects survive if the process is killed. gcp-storage-emulator's own persistence is not used, because it
loses all objects if it is killed during a write. Without FOLDER, large objects are kept in a scratch folder.
"""

import json
import logging
import re
import sys
from base64 import b64encode
from collections import Counter
from collections.abc import Iterable, Mapping
from functools import partial
from http import HTTPStatus
from io import BytesIO
from pathlib import Path
from tempfile import SpooledTemporaryFile  # noqa: TID253 - its file has no name, so a kill leaves nothing
from threading import Lock
from typing import IO, Any, BinaryIO, ClassVar
from urllib.parse import parse_qsl, unquote, urlsplit

from gcp_storage_emulator.server import RequestHandler

from fedbucket.local.emulators.hosts.serving import USER, WITHOUT_SECRET, is_equal, read_secret, serve
from fedbucket.local.emulators.stores.gcs_objects import LARGE_BYTES, PersistentStorage, SpillingStorage
from fedbucket.local.emulators.stores.gcs_requests import (
    OBJECT,
    Target,
    completes_upload,
    filter_response,
    is_name,
    read_chunked_body,
    resolve_range,
    sources_of,
    target_of,
    with_destination,
)
from fedbucket.loopback import FOREIGN_REQUEST, LoopbackServer, is_local_request
from fedbucket.protocol.errors import ScratchError
from fedbucket.scratch import explaining_disk_errors, scratch_root, temporary_folder

PAGE = 1000  # the most objects per page of a listing, as in Cloud Storage
_LISTING = re.compile(r"(?:/storage/v1)?/b/([^/]+)/o")
_COUNTERS_PATH = "/emulator/served"
_END_OF_HEADERS = b"\r\n\r\n"
_RESUME_INCOMPLETE = 308  # Cloud Storage's status for an upload that needs more bytes
_HTTP_CANCELLED = 499


class CheckingHandler(RequestHandler):  # type: ignore[misc]
    """Handles one connection. It checks each request as Cloud Storage does, before gcp-storage-emulator serves it.

    In the methods below, "the emulator" is that library, and `delegate` is its handler for the request's HTTP method.
    A *target* is the object that a request addresses, as (bucket, name, query). The query holds any preconditions.
    """

    protocol_version = "HTTP/1.1"
    path: str
    rfile: BinaryIO
    wfile: BinaryIO
    lock: ClassVar = Lock()
    served: ClassVar = Counter[str]()  # counts requests, bytes in and bytes out, for GET /emulator/served
    # By upload id, the target (with its preconditions) and the announced length. Both are checked when the upload ends.
    sessions: ClassVar[dict[str, tuple[Target, str | None]]] = {}
    _download: tuple[IO[bytes], int] | None = None  # the open file and the length of the current response's body

    def parse_request(self) -> bool:
        """Read the headers, and refuse another web site's or another user's request, whatever its method."""
        if not super().parse_request():
            return False
        is_local = is_local_request(self.headers.get("Host", ""), self.headers.get("Origin"))
        if is_local and self._take_secret():
            return True
        self.path = "/"  # otherwise `end_headers` would show whether the object exists
        self.send_error(HTTPStatus.FORBIDDEN, explain=WITHOUT_SECRET if is_local else FOREIGN_REQUEST)
        return False

    def _take_secret(self) -> bool:
        """Return whether the request has the secret as its URL's password, or none is required."""
        if not read_secret():
            return True
        login = f"{USER}:{read_secret()}"
        self._set_header("Host", f"{login}@{self.headers['Host']}")  # from which the emulator builds its links
        return is_equal(self.headers.get("Authorization", ""), f"Basic {b64encode(login.encode()).decode()}")

    def do_GET(self) -> None:
        self._serve_under_lock(super().do_GET)

    def do_HEAD(self) -> None:
        self.command = "GET"
        self._serve_under_lock(super().do_GET, headers_only=True)

    def do_POST(self) -> None:
        self._serve_under_lock(super().do_POST)

    def do_PUT(self) -> None:
        is_metadata_update = OBJECT.fullmatch(urlsplit(self.path).path) is not None
        if is_metadata_update:  # served like a PATCH of the object's metadata
            self._serve_under_lock(super().do_PATCH)
        else:
            self._serve_under_lock(super().do_PUT)

    def do_PATCH(self) -> None:
        self._serve_under_lock(super().do_PATCH)

    def do_DELETE(self) -> None:
        self._serve_under_lock(super().do_DELETE)

    def _serve_under_lock(self, delegate: Any, headers_only: bool = False) -> None:
        """Read the whole request, build the response under the lock, and send it after releasing the lock.

        A large request waits for the lock on disk, so that only one of them is in memory.
        """
        self._download = None
        root = scratch_root()
        try:
            with explaining_disk_errors(root), SpooledTemporaryFile(LARGE_BYTES, dir=str(root)) as body:
                if not self._receive_body(body):  # the sender has disconnected, so its upload is discarded
                    self.close_connection = True
                    return
                bytes_in = body.tell()
                body.seek(0)
                with self.lock:
                    response = self._build_response(delegate, body.read())
        except ScratchError as error:
            print(f"The storage emulator failed: {error}", file=sys.stderr)
            self.close_connection = True
            self._refuse(HTTPStatus.INSUFFICIENT_STORAGE)
            return
        bytes_out = self._send(response, headers_only)
        with self.lock:
            self.served.update({"requests": 1, "bytes_in": bytes_in, "bytes_out": bytes_out})

    def _receive_body(self, body: IO[bytes]) -> bool:
        """Write the request's body to `body`, and return whether it is complete."""
        try:
            if self.headers.get("Transfer-Encoding") != "chunked":
                return _copy(self.rfile, body, int(self.headers.get("Content-Length") or 0))
            content = read_chunked_body(self.rfile)
        except ConnectionError:
            return False
        body.write(content or b"")
        return content is not None

    def _build_response(self, delegate: Any, body: bytes) -> bytes:
        connection = (self.rfile, self.wfile)
        answer = BytesIO()
        self._set_body(body)
        self.wfile = answer
        try:
            self._answer(delegate, body)
        finally:
            self.rfile, self.wfile = connection

        query = dict(parse_qsl(urlsplit(self.path).query))
        is_download = query.get("alt") == "media"
        fields = "" if is_download else query.get("fields", "")
        return filter_response(answer.getvalue(), fields)

    def _send(self, response: bytes, headers_only: bool) -> int:
        """Send the response, followed by any body that is on disk. Return their length."""
        file, length = self._download or (BytesIO(), 0)
        with file:
            if headers_only:
                headers, _, _ = response.partition(_END_OF_HEADERS)
                self.wfile.write(headers + _END_OF_HEADERS)
            else:
                self.wfile.write(response)
                _copy(file, self.wfile, length)
        return len(response) + length

    def _answer(self, delegate: Any, body: bytes) -> None:
        url = urlsplit(self.path)
        query = dict(parse_qsl(url.query))
        listing = _LISTING.fullmatch(url.path)
        if url.path == _COUNTERS_PATH:
            self._respond(200, dict(self.served))
        elif self.command == "GET" and listing:
            self._list(bucket=listing[1], query=query)
        elif query.get("upload_id"):
            self._continue_upload(delegate, query["upload_id"], body)
        else:
            self._answer_object_request(delegate, url.path, query, body)

    def _answer_object_request(self, delegate: Any, path: str, query: dict[str, str], body: bytes) -> None:
        """Check a request's object name, preconditions and range, and pass it to the emulator's handler `delegate`."""
        target = target_of(path, query, body)
        if target is None:
            delegate()
            return
        bucket, name, _ = target
        if not is_name(name):
            self._refuse(HTTPStatus.BAD_REQUEST)
            return
        if query.get("uploadType") == "resumable":
            self._start_upload(delegate, target)
            return

        error_status = self._check_preconditions(target) or self._check_sources(sources_of(path, query, body))
        if error_status:
            self._refuse(error_status)
            return
        if not self._try_resolve_range(target):
            self._refuse(HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE)
            return

        content_path = self.storage.find_path(bucket, name)
        if content_path and self.command == "GET" and query.get("alt") == "media":
            self._start_download(content_path, self._find_resource(bucket, name))
            return
        if query.get("uploadType") == "media" and not body:
            self._rewrite_empty_upload()
        body_with_destination = with_destination(path, body)  # changes only a request that composes objects
        if body_with_destination != body:
            self._set_body(body_with_destination)
        delegate()

    def _start_download(self, path: Path, resource: Mapping[str, Any]) -> None:
        """Write the headers for an object on disk. Its file is opened now, so a later deletion cannot cut it short."""
        length = path.stat().st_size
        file = path.open("rb")
        byte_range = re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers.get("Range", ""))
        if byte_range:
            first, last = map(int, byte_range.groups())
            self.send_response(HTTPStatus.PARTIAL_CONTENT)
            self.send_header("Content-Range", f"bytes {first}-{last}/{length}")
            file.seek(first)
            length = last + 1 - first
        else:
            self.send_response(HTTPStatus.OK)
            self.send_header("X-Goog-Hash", f"crc32c={resource['crc32c']},md5={resource['md5Hash']}")
        self.send_header("Content-Type", resource.get("contentType") or "application/octet-stream")
        self.send_header("Content-Length", str(length))
        self.end_headers()
        self._download = (file, length)

    def _start_upload(self, delegate: Any, target: Target) -> None:
        """Start a resumable upload. Its preconditions are checked when it ends."""
        earlier_sessions = set(self.storage.resumable)
        announced_length = self.headers.get("X-Upload-Content-Length")
        delegate()
        # `delegate` does not return the upload's id, so find the session that it has added. A refusal adds none.
        for session in set(self.storage.resumable) - earlier_sessions:
            self.sessions[session] = (target, announced_length)

    def _continue_upload(self, delegate: Any, session: str, body: bytes) -> None:
        """Answer a request of a resumable upload."""
        received = self.storage.get_resumable_byte_count(session)
        if self.command == "DELETE":
            self.storage.cancel_upload(session)
            self._respond(_HTTP_CANCELLED, {})  # {}: the JSON body
        elif session in self.storage.finished:
            self._respond(200, self.storage.finished[session])
        elif session not in self.storage.resumable:
            self._refuse(HTTPStatus.NOT_FOUND)
        else:
            self._receive_chunk(delegate, session, received, body)

    def _receive_chunk(self, delegate: Any, session: str, received: int, body: bytes) -> None:
        """Accept the next chunk of a resumable upload, of which `received` bytes have arrived.

        A chunk that leaves a gap, or holds no new bytes, is answered with the range that has arrived.
        """
        content_range = self.headers.get("Content-Range", "")
        match = re.match(r"bytes (\d+)-", content_range)
        start = int(match[1]) if match else received  # a query of the status, "bytes */…", has no start
        end = start + len(body)

        has_gap = start > received
        is_repeated = bool(body) and end <= received
        if has_gap or is_repeated:
            headers = {"Range": f"bytes=0-{received - 1}"} if received else {}
            self._respond(_RESUME_INCOMPLETE, {}, headers)  # {}: the JSON body
            return
        new_bytes = end - received
        if completes_upload(content_range, received, new_bytes):
            error_status = self._check_upload_end(session, end)
            if error_status:
                self._refuse(error_status)
                return

        if start < received:  # drop the bytes that have already arrived
            self._set_body(body[received - start :])
            self._set_header("Content-Range", content_range.replace(f" {start}-", f" {received}-"))
        delegate()

    def _check_upload_end(self, session: str, length: int) -> HTTPStatus | None:
        """Return the status with which the end of a resumable upload is refused; None if it is accepted."""
        target, announced_length = self.sessions[session]
        if announced_length not in (None, str(length)):
            return HTTPStatus.BAD_REQUEST
        error_status = self._check_preconditions(target)
        if error_status:
            return HTTPStatus.PRECONDITION_FAILED
        _, has_checksum, checksum = self.headers.get("X-Goog-Hash", "").partition("crc32c=")
        if has_checksum:  # the emulator checks only one in the object's metadata
            self.storage.resumable[session]["crc32c"] = checksum.partition(",")[0]
        return None

    def _try_resolve_range(self, target: Target) -> bool:
        """Make both ends of a download's Range header explicit. Return False if that range lies outside the object."""
        bucket, name, query = target
        is_range_download = "Range" in self.headers and query.get("alt") == "media"
        if not is_range_download or not self._find_resource(bucket, name):
            return True
        path = self.storage.find_path(bucket, name)
        size = path.stat().st_size if path else len(self.storage.get_file(bucket, name))
        byte_range = resolve_range(self.headers["Range"], size)
        self._set_header("Range", byte_range or "")
        return byte_range is not None

    def _rewrite_empty_upload(self) -> None:
        """Rewrite an empty upload as a multipart one, which the emulator understands."""
        content_type = self.headers.get("Content-Type") or "application/octet-stream"
        # Two parts, separated by the boundary "_": the metadata {}, and the empty content.
        self._set_body(b"--_\r\n\r\n{}\r\n--_\r\nContent-Type: %s\r\n\r\n\r\n--_--" % content_type.encode())
        self._set_header("Content-Type", "multipart/related; boundary=_")
        self.path = self.path.replace("uploadType=media", "uploadType=multipart")

    def _set_body(self, body: bytes) -> None:
        """Replace the request's body."""
        self.rfile = BytesIO(body)
        self._set_header("Content-Length", str(len(body)))

    def _set_header(self, name: str, value: str) -> None:
        del self.headers[name]
        self.headers[name] = value

    def _find_resource(self, bucket: str, name: str) -> dict[str, Any]:
        """Return an object's metadata; empty if it does not exist."""
        resource: dict[str, Any] = self.storage.objects.get(bucket, {}).get(name, {})
        return resource

    def _check_preconditions(self, target: Target) -> HTTPStatus | None:
        """Return the status for a missing object or a failed precondition; None if the request may proceed."""
        bucket, name, query = target
        resource = self._find_resource(bucket, name)
        if not resource and self.command not in ("POST", "PUT"):  # only these methods can create an object
            return HTTPStatus.NOT_FOUND

        for field in ("Generation", "Metageneration"):
            current = resource.get(field.lower(), "0")  # 0 stands for an object that does not exist
            required = query.get(f"if{field}Match")
            if required is not None and required != current:
                return HTTPStatus.PRECONDITION_FAILED
            if query.get(f"if{field}NotMatch") == current:
                if self.command == "GET":
                    return HTTPStatus.NOT_MODIFIED
                return HTTPStatus.PRECONDITION_FAILED

        if "generation" in query and query["generation"] != resource.get("generation"):
            return HTTPStatus.NOT_FOUND
        return None

    def _check_sources(self, sources: Iterable[Target]) -> HTTPStatus | None:
        """Check the preconditions on the objects that a request copies or composes."""
        for source in sources:
            bucket, name, _ = source
            if not self._find_resource(bucket, name):
                continue  # the emulator answers 404 itself
            error_status = self._check_preconditions(source)
            if error_status:
                return error_status
        return None

    def _list(self, bucket: str, query: dict[str, str]) -> None:
        """Respond with one page of a bucket's objects and prefixes. A page token is the last name of its page."""
        if bucket not in self.storage.buckets:
            self._refuse(HTTPStatus.NOT_FOUND)
            return
        if "maxResults" in query and not query["maxResults"].isdecimal():
            self._refuse(HTTPStatus.BAD_REQUEST)
            return

        files, prefixes = self.storage.get_file_list(bucket, query.get("prefix"), query.get("delimiter"))
        entries: list[tuple[str, Any]] = [(file["name"], file) for file in files]
        entries += [(prefix, None) for prefix in prefixes]
        entries = [(name, file) for name, file in entries if _is_in_listed_range(name, query)]
        entries.sort(key=lambda entry: entry[0])

        requested_size = int(query.get("maxResults", 0)) or PAGE
        page_entries = entries[: min(requested_size, PAGE)]
        page: dict[str, Any] = {"kind": "storage#objects"}
        page["items"] = [file for _, file in page_entries if file is not None]
        page["prefixes"] = [name for name, file in page_entries if file is None]
        if len(entries) > len(page_entries):
            last_name, _ = page_entries[-1]
            page["nextPageToken"] = last_name
        self._respond(200, page)

    def _refuse(self, status: HTTPStatus) -> None:
        self._respond(status.value, {"error": {"code": status.value, "message": status.phrase}})

    def _respond(self, status: int, content: dict[str, Any], headers: Mapping[str, str] | None = None) -> None:
        body = json.dumps(content).encode()
        super().send_response(status)  # not the override below, which would turn a 400 into a 412
        for name, value in (headers or {}).items():
            self.send_header(name, value)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def send_response(self, code: int, message: str | None = None) -> None:
        # Other bad uploads were refused earlier, so the emulator's status 400 can only mean a wrong checksum.
        # Google's test server reports a wrong checksum with status 412 instead.
        if code == HTTPStatus.BAD_REQUEST and "uploadType=" in self.path:
            code = HTTPStatus.PRECONDITION_FAILED
        super().send_response(code, message)

    def send_header(self, keyword: str, value: str) -> None:
        if keyword == "Range" and value == "bytes=0-0":  # the emulator sends this when it has received nothing yet
            return
        super().send_header(keyword, value)

    def end_headers(self) -> None:
        match = OBJECT.fullmatch(urlsplit(self.path).path)
        if self.command == "GET" and match:
            resource = self._find_resource(bucket=match[1], name=unquote(match[2]))
            for field in ("generation", "metageneration"):
                if field in resource:
                    self.send_header(f"X-Goog-{field.capitalize()}", resource[field])
        super().end_headers()


def _copy(source: IO[bytes], target: IO[bytes], length: int) -> bool:
    """Copy `length` bytes in blocks; return False if the source ends earlier."""
    while length > 0:
        block = source.read(min(length, LARGE_BYTES))
        if not block:
            return False
        target.write(block)
        length -= len(block)
    return True


def _is_in_listed_range(name: str, query: Mapping[str, str]) -> bool:
    if name < query.get("startOffset", "") or name <= query.get("pageToken", ""):
        return False
    end = query.get("endOffset")
    return not end or name < end


def main() -> None:
    logging.disable(logging.CRITICAL)
    port, *folder = sys.argv[1:]
    try:
        with temporary_folder(scratch_root()) as scratch:
            storage = PersistentStorage(Path(folder[0])) if folder else SpillingStorage(scratch)
            serve(LoopbackServer(int(port), partial(CheckingHandler, storage)))
    except ScratchError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
