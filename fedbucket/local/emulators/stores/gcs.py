"""The Cloud Storage emulator: `python -m fedbucket.local.emulators.stores.gcs PORT [FOLDER]`.

gcp-storage-emulator ignores preconditions, serves one request at a time, does not paginate, and sends no generation
with a download. This request handler adds atomic preconditions, a thread per connection, pages, generations, and
resumable uploads that can be cancelled and queried. It responds as Google's own test server does
(https://github.com/googleapis/storage-testbench); `tests/local/emulators/test_gcs_answers.py` compares the two.

For every created or overwritten object it prints one JSON line with the resource, as in a notification. With a folder,
acknowledged objects survive a kill. The library's own persistence loses all of them if it is killed during a write.
"""

import json
import logging
import re
import sys
from collections import Counter
from collections.abc import Iterable, Mapping
from functools import partial
from http import HTTPStatus
from io import BytesIO
from pathlib import Path
from threading import Lock
from typing import Any, BinaryIO, ClassVar
from urllib.parse import parse_qsl, unquote, urlsplit

from gcp_storage_emulator.server import RequestHandler

from fedbucket.local.emulators.hosts.serving import serve
from fedbucket.local.emulators.stores.gcs_objects import Kept, Memory
from fedbucket.local.emulators.stores.gcs_requests import (
    OBJECT,
    Target,
    answered,
    finishes,
    is_name,
    satisfiable,
    sources_of,
    target_of,
    unchunked,
    with_destination,
)
from fedbucket.loopback import FOREIGN_REQUEST, LoopbackServer, is_local_request

PAGE = 1000  # objects of a listing, as in Cloud Storage
_LISTING = re.compile(r"(?:/storage/v1)?/b/([^/]+)/o")
_SERVED = "/emulator/served"


class Guard(RequestHandler):  # type: ignore[misc]
    """One connection."""

    protocol_version = "HTTP/1.1"
    path: str
    rfile: BinaryIO
    wfile: BinaryIO
    lock: ClassVar = Lock()
    served: ClassVar = Counter[str]()  # requests, and bytes of bodies in and of answers out: GET /emulator/served
    # A resumable upload is held to the conditions and the length with which it began.
    sessions: ClassVar[dict[str, tuple[Target, str | None]]] = {}

    def parse_request(self) -> bool:
        """Read the headers, and refuse another web site's request, whatever its method."""
        if not super().parse_request():
            return False
        if is_local_request(self.headers.get("Host", ""), self.headers.get("Origin")):
            return True
        self.path = "/"  # or `end_headers` would show whether the object exists
        self.send_error(HTTPStatus.FORBIDDEN, explain=FOREIGN_REQUEST)
        return False

    def do_GET(self) -> None:
        self._guard(super().do_GET)

    def do_HEAD(self) -> None:
        self.command = "GET"
        self._guard(super().do_GET, head_alone=True)

    def do_POST(self) -> None:
        self._guard(super().do_POST)

    def do_PUT(self) -> None:
        self._guard(super().do_PATCH if OBJECT.fullmatch(urlsplit(self.path).path) else super().do_PUT)

    def do_PATCH(self) -> None:
        self._guard(super().do_PATCH)

    def do_DELETE(self) -> None:
        self._guard(super().do_DELETE)

    def _guard(self, serve: Any, head_alone: bool = False) -> None:
        """Read the whole request, answer it into memory under the lock, and send the answer without it."""
        length = int(self.headers.get("Content-Length") or 0)
        in_chunks = self.headers.get("Transfer-Encoding") == "chunked"
        body = unchunked(self.rfile) if in_chunks else self.rfile.read(length)
        if body is None or len(body) < length:  # the sender has disconnected, so its upload is discarded
            self.close_connection = True
            return
        self._set_header("Content-Length", str(len(body)))
        connection = (self.rfile, self.wfile)
        answer = BytesIO()
        self.rfile = BytesIO(body)
        self.wfile = answer
        try:
            with self.lock:
                self._answer(serve, body)
        finally:
            self.rfile, self.wfile = connection
        query = dict(parse_qsl(urlsplit(self.path).query))
        said = answered(answer.getvalue(), query.get("fields", "") if query.get("alt") != "media" else "")
        self.wfile.write(said.partition(b"\r\n\r\n")[0] + b"\r\n\r\n" if head_alone else said)
        with self.lock:
            self.served.update({"requests": 1, "bytes_in": len(body), "bytes_out": len(said)})

    def _answer(self, serve: Any, body: bytes) -> None:
        url = urlsplit(self.path)
        query = dict(parse_qsl(url.query))
        if url.path == _SERVED:
            self._respond(200, dict(self.served))
        elif self.command == "GET" and (match := _LISTING.fullmatch(url.path)):
            self._list(match[1], query)
        elif session := query.get("upload_id"):
            self._continue_upload(serve, session, body)
        elif (target := target_of(url.path, query, body)) is None:
            serve()
        elif not is_name(target[1]):
            self._refuse(400)
        elif query.get("uploadType") == "resumable":  # whether it may create the object is decided at its end
            before = set(self.storage.resumable)
            announced = self.headers.get("X-Upload-Content-Length")
            serve()
            self.sessions.update((new, (target, announced)) for new in set(self.storage.resumable) - before)
        elif status := self._refusal(target) or self._refusal_of_sources(sources_of(url.path, query, body)):
            self._refuse(status)
        elif not self._has_range(target):
            self._refuse(416)
        else:
            if query.get("uploadType") == "media" and not body:
                self._rewrite_empty_upload()
            whole = with_destination(url.path, body)
            if whole != body:
                self._set_body(whole)
            serve()

    def _continue_upload(self, serve: Any, session: str, body: bytes) -> None:
        """Answer a request of a resumable upload."""
        content_range = self.headers.get("Content-Range", "")
        there = self.storage.get_resumable_byte_count(session)
        match = re.match(r"bytes (\d+)-", content_range)
        if match:
            begin = int(match[1])
        else:
            begin = there
        if self.command == "DELETE":
            self.storage.resumable.pop(session, None)
            self._respond(499, {})
        elif session in self.storage.finished:
            self._respond(200, self.storage.finished[session])
        elif session not in self.storage.resumable:
            self._refuse(404)
        elif begin > there or (body and begin + len(body) <= there):  # a gap, or nothing new
            self._respond(308, {}, {"Range": f"bytes=0-{there - 1}"} if there else {})
        elif finishes(content_range, there, begin + len(body) - there) and (
            status := self._check_upload_end(session, begin, body)
        ):
            self._refuse(status)
        else:
            if begin < there:
                self._set_body(body[there - begin :])
                self._set_header("Content-Range", content_range.replace(f" {begin}-", f" {there}-"))
            serve()

    def _check_upload_end(self, session: str, begin: int, body: bytes) -> int:
        """Return the status with which the end of a resumable upload is refused; 0 if it is accepted."""
        target, announced = self.sessions[session]
        if announced not in (None, str(begin + len(body))):
            return 400
        return 412 * bool(self._refusal(target))

    def _has_range(self, target: Target) -> bool:
        """Return whether the requested range overlaps the object, and make both of its ends explicit."""
        bucket, name, query = target
        if (
            "Range" not in self.headers
            or query.get("alt") != "media"
            or name not in self.storage.objects.get(bucket, {})
        ):
            return True
        wanted = satisfiable(self.headers["Range"], len(self.storage.get_file(bucket, name)))
        self._set_header("Range", wanted or "")
        return wanted is not None

    def _rewrite_empty_upload(self) -> None:
        """Rewrite an empty upload as a multipart one, which the emulator understands."""
        kind = self.headers.get("Content-Type") or "application/octet-stream"
        self._set_body(b"--_\r\n\r\n{}\r\n--_\r\nContent-Type: %s\r\n\r\n\r\n--_--" % kind.encode())
        self._set_header("Content-Type", "multipart/related; boundary=_")
        self.path = self.path.replace("uploadType=media", "uploadType=multipart")

    def _set_body(self, body: bytes) -> None:
        """Replace the request's body."""
        self.rfile = BytesIO(body)
        self._set_header("Content-Length", str(len(body)))

    def _set_header(self, name: str, value: str) -> None:
        del self.headers[name]
        self.headers[name] = value

    def _refusal(self, target: Target) -> int:
        bucket, name, query = target
        there = self.storage.objects.get(bucket, {}).get(name, {})
        if not there and self.command not in ("POST", "PUT"):
            return 404
        for kind in ("generation", "metageneration"):
            found = there.get(kind, "0")
            word = kind.capitalize()
            if query.get(f"if{word}Match", found) != found:
                return 412
            if query.get(f"if{word}NotMatch") == found:
                return 304 if self.command == "GET" else 412
        if query.get("generation", there.get("generation")) == there.get("generation"):
            return 0
        return 404

    def _refusal_of_sources(self, sources: Iterable[Target]) -> int:
        there = (each for each in sources if each[1] in self.storage.objects.get(each[0], {}))  # or it is a 404 anyway
        return next(filter(None, map(self._refusal, there)), 0)

    def _list(self, bucket: str, query: dict[str, str]) -> None:
        if bucket not in self.storage.buckets:
            self._refuse(404)
            return
        if not query.get("maxResults", "1").isdecimal():
            self._refuse(400)
            return
        files, prefixes = self.storage.get_file_list(bucket, query.get("prefix"), query.get("delimiter"))
        found = [*((file["name"], file) for file in files), *((prefix, None) for prefix in prefixes)]
        first, after, end = (query.get(name, "") for name in ("startOffset", "pageToken", "endOffset"))
        found = [each for each in found if first <= each[0] and after < each[0] and (not end or each[0] < end)]
        found.sort(key=lambda each: each[0])
        count = min(int(query.get("maxResults", 0)) or PAGE, PAGE)
        page: dict[str, Any] = {"kind": "storage#objects"}
        page["items"] = [file for _, file in found[:count] if file is not None]
        page["prefixes"] = [name for name, file in found[:count] if file is None]
        if len(found) > count:
            page["nextPageToken"] = found[count - 1][0]
        self._respond(200, page)

    def _refuse(self, status: int) -> None:
        self._respond(status, {"error": {"code": status, "message": HTTPStatus(status).phrase}})

    def _respond(self, status: int, content: dict[str, Any], headers: Mapping[str, str] | None = None) -> None:
        body = json.dumps(content).encode()
        super().send_response(status)
        for name, value in (headers or {}).items():
            self.send_header(name, value)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def send_response(self, code: int, message: str | None = None) -> None:
        # After the checks above, the emulator refuses an upload only for its checksum.
        super().send_response(412 if code == 400 and "uploadType=" in self.path else code, message)

    def send_header(self, keyword: str, value: str) -> None:
        if keyword == "Range" and value == "bytes=0-0":  # of a session that has received nothing yet
            return
        super().send_header(keyword, value)

    def end_headers(self) -> None:
        url = urlsplit(self.path)
        if self.command == "GET" and (match := OBJECT.fullmatch(url.path)):
            there = self.storage.objects.get(match[1], {}).get(unquote(match[2]), {})
            for kind in {"generation", "metageneration"} & set(there):
                self.send_header(f"X-Goog-{kind.capitalize()}", there[kind])
        super().end_headers()


def main() -> None:
    logging.disable(logging.CRITICAL)
    port, *folder = sys.argv[1:]
    storage = Kept(Path(folder[0])) if folder else Memory()
    serve(LoopbackServer(int(port), partial(Guard, storage)))


if __name__ == "__main__":
    main()
