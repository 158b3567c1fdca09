"""Parse the parts of a Cloud Storage request that gcp-storage-emulator ignores or misreads."""

import json
import re
from typing import Any, BinaryIO
from urllib.parse import unquote

OBJECT = re.compile(r"(?:/storage/v1|/download/storage/v1)?/b/([^/]+)/o/(.+)")
_LONGEST = 1024  # bytes of an object's name
_UPLOAD = re.compile(r"/upload/storage/v1/b/([^/]+)/o")
_MADE_OF_OTHERS = re.compile(  # the object that a copy or a composition writes
    r"(?:/storage/v1)?/b/(?:[^/]+/o/[^/]+/(?:rewriteTo|copyTo)/b/)?([^/]+)/o/([^/]+)(?:/compose)?"
)
_COPIED = re.compile(r"(?:/storage/v1)?/b/([^/]+)/o/([^/]+)/(?:rewriteTo|copyTo)/.+")
_COMPOSED = re.compile(r"(?:/storage/v1)?/b/([^/]+)/o/[^/]+/compose")
Target = tuple[str, str, dict[str, str]]  # bucket, name, query
_Tree = dict[str, "_Tree"]  # the requested subfields of each field; empty for all


def target_of(path: str, query: dict[str, str], body: bytes) -> Target | None:
    """Return the object that a request is about, with an empty name if it names none; None if it is about no object."""
    match = _MADE_OF_OTHERS.fullmatch(path) or OBJECT.fullmatch(path)
    if match:
        return match[1], unquote(match[2]), query
    match = _UPLOAD.fullmatch(path)
    if not match:
        return None
    if "name" in query:
        return match[1], query["name"], query
    # Both a resumable upload's first request and a multipart body begin with the object's resource.
    text = body[max(0, body.find(b"{")) :][: 2**16].decode(errors="replace")
    try:
        resource, _ = json.JSONDecoder().raw_decode(text)
    except ValueError:
        resource = {}
    return match[1], resource.get("name", ""), query


def is_name(name: str) -> bool:
    """Return whether Cloud Storage accepts this name for an object."""
    return name not in {"", ".", ".."} and not set(name) & {"\r", "\n"} and len(name.encode()) <= _LONGEST


def sources_of(path: str, query: dict[str, str], body: bytes) -> list[Target]:
    """Return the objects that a copy or a composition reads, each with the conditions on it."""
    match = _COPIED.fullmatch(path)
    if match:
        # ifSourceGenerationMatch, say, is the source's ifGenerationMatch.
        conditions = {name.replace("ifSource", "if"): value for name, value in query.items() if "ifSource" in name}
        if "sourceGeneration" in query:
            generation = {"generation": query["sourceGeneration"]}
        else:
            generation = {}
        return [(match[1], unquote(match[2]), conditions | generation)]
    match = _COMPOSED.fullmatch(path)
    if match:
        parts = json.loads(body).get("sourceObjects", [])
        wanted = [part.get("objectPreconditions", {}) | {"generation": part.get("generation")} for part in parts]
        return [
            (match[1], part["name"], {name: str(value) for name, value in each.items() if value is not None})
            for part, each in zip(parts, wanted, strict=True)
        ]
    return []


def with_destination(path: str, body: bytes) -> bytes:
    """Return a request's body, with the `destination` that the emulator requires of a composition."""
    if _COMPOSED.fullmatch(path):
        return json.dumps({"destination": {}} | json.loads(body)).encode()
    return body


def satisfiable(wanted: str, size: int) -> str | None:
    """Return a `Range` header with both its ends; None if an object of `size` bytes has none of it."""
    match = re.fullmatch(r"bytes=(\d*)-(\d*)", wanted)
    if match is None or not any(match.groups()):
        return wanted
    begin = int(match[1]) if match[1] else max(0, size - int(match[2]))
    end = int(match[2]) if match[1] and match[2] else size - 1
    if begin <= end and begin < size:
        return f"bytes={begin}-{min(end, size - 1)}"
    return None


def finishes(content_range: str, there: int, size: int) -> bool:
    """Return whether a resumable upload that has received `there` bytes is complete with `size` more."""
    total = content_range.rpartition("/")[2]
    return not content_range or content_range.endswith("-*/*") or (total.isdecimal() and there + size >= int(total))


def chosen(resource: Any, fields: str) -> Any:
    """Return the parts of a resource that `fields` selects, for example `items(name,size),nextPageToken`."""
    return _pick(resource, _parse(re.findall(r"[^(),\s]+|[()]", fields)))


def answered(answer: bytes, fields: str) -> bytes:
    """Return an HTTP response, with its resource reduced to `fields`."""
    head, _, body = answer.partition(b"\r\n\r\n")
    if not fields or not re.match(rb"HTTP/1.1 2\d\d", head) or b"application/json" not in head:
        return answer
    body = json.dumps(chosen(json.loads(body), fields)).encode()
    return re.sub(rb"(?i)(content-length: )\d+", b"\\g<1>%d" % len(body), head) + b"\r\n\r\n" + body


def unchunked(file: BinaryIO) -> bytes | None:
    """Return a request's body that comes in chunks (RFC 9112, section 7.1); None if the sender has disconnected."""
    body = b""
    while line := file.readline():
        size = int(line.partition(b";")[0], 16)
        if size:
            body += file.read(size)
            file.readline()
            continue
        while file.readline().strip():  # trailers
            pass
        return body
    return None


def _parse(words: list[str]) -> _Tree:
    found: _Tree = {}
    last = found
    while words and (word := words.pop(0)) != ")":
        if word == "(":
            last.update(_parse(words))
            continue
        last = found
        for name in word.split("/"):
            last = last.setdefault(name, {})
    return found


def _pick(resource: Any, wanted: _Tree) -> Any:
    if isinstance(resource, list):
        return [_pick(each, wanted) for each in resource]
    if not wanted or not isinstance(resource, dict):
        return resource
    return {name: _pick(resource[name], below) for name, below in wanted.items() if name in resource}
