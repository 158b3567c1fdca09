"""The emulator of Cloud Storage answers as Google's own test server does.

`gcs_answers.json` has requests and what https://github.com/googleapis/storage-testbench answers to them, one after the
other. That server is in no package registry, so its answers are kept here. Two things are left out on purpose: it tells
no size of an empty object, and takes the bytes behind a gap for those that are missing.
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
    kept = {"bucket": f"test-{uuid.uuid4().hex[:12]}"}
    with requests.Session() as session:
        session.post(f"{url}/storage/v1/b?project=p", json={"name": kept["bucket"]}).raise_for_status()
        differences = [difference for each in ANSWERS if (difference := compare(session, url, each, kept))]
    assert differences == []


def compare(session: requests.Session, url: str, each: dict[str, Any], kept: dict[str, str]) -> str | None:
    """Send a request; return how the answer differs. What later requests need of the answer goes into `kept`."""
    method, path = each["request"].split(" ", 1)
    for name, value in kept.items():
        path = path.replace(f"{{{name}}}", value)
    if "zeros" in each:
        body = bytes(each["zeros"])
    else:
        body = each.get("body", "").encode()
    content: dict[str, Any] = {"json": each["json"]} if "json" in each else {"data": body}
    where = path if path.startswith("http") else url + path
    answer = session.request(method, where, headers=each.get("headers"), allow_redirects=False, **content)
    found: dict[str, Any] = {"status": answer.status_code}
    found |= {"bytes": len(answer.content)} if "bytes" in each else {}
    found |= {"answers": {name: answer.headers.get(name) for name in each["answers"]}} if "answers" in each else {}
    found |= {"holds": {name: answer.json().get(name) for name in each["holds"]}} if "holds" in each else {}
    found |= {"equals": answer.json()} if "equals" in each else {}
    wrong = {name: value for name, value in found.items() if value != each[name]}
    if wrong:
        return f"{each['what']}: {wrong}, expected { {name: each[name] for name in wrong} }"
    for name, source in each.get("keep", {}).items():
        kept[name] = answer.headers[source] if source in answer.headers else answer.json()[source]
    return None


def test_requests_that_no_sdk_of_ours_sends_lose_nothing() -> None:
    """These answers are those of Cloud Storage's documentation."""
    url = environment("gcs")["STORAGE_EMULATOR_HOST"]
    bucket = f"test-{uuid.uuid4().hex[:12]}"
    objects = f"{url}/storage/v1/b/{bucket}/o"
    upload = f"{url}/upload/storage/v1/b/{bucket}/o"
    with requests.Session() as session:
        session.post(f"{url}/storage/v1/b?project=p", json={"name": bucket}).raise_for_status()

        def send(method: str, where: str, **content: Any) -> int:
            return session.request(method, where, **content).status_code

        assert send("POST", f"{upload}?uploadType=media&name=old", data=b"precious") == 200
        assert send("POST", f"{upload}?uploadType=media&name=new", data=iter([b"abc", b"def"])) == 200  # in chunks
        assert session.get(f"{objects}/new?alt=media").content == b"abcdef"
        with socket.create_connection((urlsplit(url).hostname, urlsplit(url).port)) as sender:
            path = f"/upload/storage/v1/b/{bucket}/o?uploadType=media&name=cut"
            sender.sendall(f"POST {path} HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n".encode())
            sender.shutdown(socket.SHUT_WR)
            sender.recv(1)  # nothing: the connection is closed
        assert send("GET", f"{objects}/cut") == 404
        assert send("DELETE", f"{objects}/old?generation=1") == 404
        for copy in ("rewriteTo", "copyTo"):
            assert send("POST", f"{objects}/new/{copy}/b/{bucket}/o/old?ifGenerationMatch=0") == 412
            for condition in ("ifSourceGenerationMatch=1", "ifSourceMetagenerationNotMatch=1"):
                assert send("POST", f"{objects}/new/{copy}/b/{bucket}/o/old?{condition}") == 412
            assert send("POST", f"{objects}/new/{copy}/b/{bucket}/o/old?sourceGeneration=1") == 404
            assert send("POST", f"{objects}/none/{copy}/b/{bucket}/o/old?ifSourceGenerationMatch=1") == 404
        parts = {"sourceObjects": [{"name": "new"}]}
        assert send("POST", f"{objects}/old/compose?ifGenerationMatch=0", json=parts) == 412
        old = {"sourceObjects": [{"name": "new", "objectPreconditions": {"ifGenerationMatch": "1"}}]}
        assert send("POST", f"{objects}/old/compose", json=old) == 412
        assert session.get(f"{objects}/old?alt=media").content == b"precious"
        assert session.get(f"{objects}?fields=items/name").json() == {"items": [{"name": "new"}, {"name": "old"}]}
        assert session.get(f"{objects}/old?fields=name,size").json() == {"name": "old", "size": "8"}
        assert send("GET", f"{objects}/old", headers={"Range": "bytes=9-"}) == 200  # the resource has no range
        for name in ("", "..", "a%0Ab", "a" * 1025):
            assert send("POST", f"{upload}?uploadType=media&name={name}", data=b"of no name") == 400
        assert send("GET", f"{objects}?maxResults=x") == 400
        assert [each["name"] for each in session.get(f"{objects}?maxResults=0").json()["items"]] == ["new", "old"]
        for offset, name in (("startOffset", "old"), ("endOffset", "new")):
            assert [each["name"] for each in session.get(f"{objects}?{offset}=old").json()["items"]] == [name]
        assert (found := session.head(f"{objects}/old")).status_code == 200
        assert int(found.headers["Content-Length"]) > 0
        assert send("PUT", f"{objects}/old", json={"contentType": "text/plain"}) == 200
        assert session.get(f"{objects}/old").json()["contentType"] == "text/plain"
        assert send("POST", f"{objects}/whole/compose", json=parts) == 200
        assert session.get(f"{objects}/whole?alt=media").content == b"abcdef"
        begun = session.post(f"{upload}?uploadType=resumable&name=short", headers={"X-Upload-Content-Length": "9"})
        assert send("PUT", begun.headers["Location"], data=b"x", headers={"Content-Range": "bytes 0-0/1"}) == 400
