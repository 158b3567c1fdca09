"""The emulator of Cloud Storage answers as Google's own test server does.

`gcs_answers.json` has a sequence of requests, with the answers of https://github.com/googleapis/storage-testbench.
That server is in no package registry, so its answers are stored here. Two of its quirks are left out on purpose: it
reports no size for an empty object, and if an upload skips some bytes, it stores the later bytes in their place.
"""

import json
import socket
import uuid
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import requests

from tests.support.servers.emulators import environment

ANSWERS = json.loads(Path(__file__).with_name("gcs_answers.json").read_text(encoding="utf-8"))


def test_raw_requests_are_answered_as_by_googles_test_server() -> None:
    url = environment("gcs")["STORAGE_EMULATOR_HOST"]
    variables = {"bucket": f"test-{uuid.uuid4().hex[:12]}"}
    with requests.Session() as session:
        session.post(f"{url}/storage/v1/b?project=p", json={"name": variables["bucket"]}).raise_for_status()
        differences = [compare(session, url, case, variables) for case in ANSWERS]
    assert [difference for difference in differences if difference] == []


def compare(session: requests.Session, url: str, case: dict[str, Any], variables: dict[str, str]) -> str | None:
    """Send a request, and describe how its answer differs. Values that later requests need go into `variables`."""
    method, path = case["request"].split(" ", 1)
    for name, value in variables.items():
        path = path.replace("{" + name + "}", value)
    if "zeros" in case:
        body = bytes(case["zeros"])
    else:
        body = case.get("body", "").encode()
    content: dict[str, Any] = {"json": case["json"]} if "json" in case else {"data": body}
    address = path if path.startswith("http") else url + path
    answer = session.request(method, address, headers=case.get("headers"), allow_redirects=False, **content)

    # A case may also expect a body length ("bytes"), headers ("answers"), JSON fields ("holds") or a body ("equals").
    actual: dict[str, Any] = {"status": answer.status_code}
    if "bytes" in case:
        actual["bytes"] = len(answer.content)
    if "answers" in case:
        actual["answers"] = {name: answer.headers.get(name) for name in case["answers"]}
    if "holds" in case:
        actual["holds"] = {name: answer.json().get(name) for name in case["holds"]}
    if "equals" in case:
        actual["equals"] = answer.json()

    mismatches = {name: value for name, value in actual.items() if value != case[name]}
    if mismatches:
        expected = {name: case[name] for name in mismatches}
        return f"{case['what']}: {mismatches}, expected {expected}"
    # "keep" maps a variable's name to the header or JSON field of this answer that gives its value.
    for name, source in case.get("keep", {}).items():
        variables[name] = answer.headers[source] if source in answer.headers else answer.json()[source]
    return None


def send_truncated_upload(url: str, path: str) -> None:
    """Send one chunk of an upload, and disconnect without the final, empty chunk."""
    with socket.create_connection((urlsplit(url).hostname, urlsplit(url).port)) as sender:
        sender.sendall(f"POST {path} HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n".encode())
        sender.shutdown(socket.SHUT_WR)
        sender.recv(1)  # wait until the server closes the connection


def list_names(session: requests.Session, listing_url: str) -> list[str]:
    return [resource["name"] for resource in session.get(listing_url).json()["items"]]


def test_unusual_requests_lose_no_data() -> None:
    """The expected answers come from Cloud Storage's documentation."""
    url = environment("gcs")["STORAGE_EMULATOR_HOST"]
    bucket = f"test-{uuid.uuid4().hex[:12]}"
    objects = f"{url}/storage/v1/b/{bucket}/o"
    upload = f"{url}/upload/storage/v1/b/{bucket}/o"
    with requests.Session() as session:
        session.post(f"{url}/storage/v1/b?project=p", json={"name": bucket}).raise_for_status()

        def send(method: str, address: str, **content: Any) -> int:
            return session.request(method, address, **content).status_code

        assert send("POST", f"{upload}?uploadType=media&name=old", data=b"precious") == 200
        assert send("POST", f"{upload}?uploadType=media&name=new", data=iter([b"abc", b"def"])) == 200  # in chunks
        assert session.get(f"{objects}/new?alt=media").content == b"abcdef"

        # An upload that is cut off creates no object.
        send_truncated_upload(url, f"/upload/storage/v1/b/{bucket}/o?uploadType=media&name=cut")
        assert send("GET", f"{objects}/cut") == 404

        # A failed precondition changes nothing. Generation 0 means "must not exist", and no object has generation 1.
        assert send("DELETE", f"{objects}/old?generation=1") == 404
        for copy in ("rewriteTo", "copyTo"):
            assert send("POST", f"{objects}/new/{copy}/b/{bucket}/o/old?ifGenerationMatch=0") == 412
            for condition in ("ifSourceGenerationMatch=1", "ifSourceMetagenerationNotMatch=1"):
                assert send("POST", f"{objects}/new/{copy}/b/{bucket}/o/old?{condition}") == 412
            assert send("POST", f"{objects}/new/{copy}/b/{bucket}/o/old?sourceGeneration=1") == 404
            assert send("POST", f"{objects}/none/{copy}/b/{bucket}/o/old?ifSourceGenerationMatch=1") == 404
        parts = {"sourceObjects": [{"name": "new"}]}
        assert send("POST", f"{objects}/old/compose?ifGenerationMatch=0", json=parts) == 412
        stale_parts = {"sourceObjects": [{"name": "new", "objectPreconditions": {"ifGenerationMatch": "1"}}]}
        assert send("POST", f"{objects}/old/compose", json=stale_parts) == 412
        assert session.get(f"{objects}/old?alt=media").content == b"precious"

        # Selected fields, invalid names, and the options of a listing.
        assert session.get(f"{objects}?fields=items/name").json() == {"items": [{"name": "new"}, {"name": "old"}]}
        assert session.get(f"{objects}/old?fields=name,size").json() == {"name": "old", "size": "8"}
        assert send("GET", f"{objects}/old", headers={"Range": "bytes=9-"}) == 200  # metadata requests ignore Range
        for name in ("", "..", "a%0Ab", "a" * 1025):
            assert send("POST", f"{upload}?uploadType=media&name={name}", data=b"of no name") == 400
        assert send("GET", f"{objects}?maxResults=x") == 400
        assert list_names(session, f"{objects}?maxResults=0") == ["new", "old"]
        assert list_names(session, f"{objects}?startOffset=old") == ["old"]
        assert list_names(session, f"{objects}?endOffset=old") == ["new"]

        # HEAD, a change of metadata, and a successful composition.
        head = session.head(f"{objects}/old")
        assert head.status_code == 200
        assert int(head.headers["Content-Length"]) > 0
        assert send("PUT", f"{objects}/old", json={"contentType": "text/plain"}) == 200
        assert session.get(f"{objects}/old").json()["contentType"] == "text/plain"
        assert send("POST", f"{objects}/whole/compose", json=parts) == 200
        assert session.get(f"{objects}/whole?alt=media").content == b"abcdef"

        # An upload that announces 9 bytes cannot end after 1.
        resumable = session.post(f"{upload}?uploadType=resumable&name=short", headers={"X-Upload-Content-Length": "9"})
        assert send("PUT", resumable.headers["Location"], data=b"x", headers={"Content-Range": "bytes 0-0/1"}) == 400
