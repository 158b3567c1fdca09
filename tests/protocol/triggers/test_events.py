"""Parsing each cloud's notification of a new object, and rejecting all other payloads."""

from __future__ import annotations

import base64
import copy
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fedbucket.protocol import keys
from fedbucket.protocol.errors import InvalidEvent
from fedbucket.protocol.triggers.events import ObjectCreated, from_event_grid, from_gcs

FOLDER = Path(__file__).with_name("payloads")
PAYLOADS: dict[str, Any] = {path.stem: json.loads(path.read_bytes()) for path in FOLDER.glob("*.json")}
UPDATE = "readmission/updates/hospital-a/000007.safetensors"


class Missing:
    def __str__(self) -> str:
        return "missing"


MISSING = Missing()

Parse = Callable[[Any], list[ObjectCreated]]


def parse_gcs(payload: Any) -> list[ObjectCreated]:
    return from_gcs(payload["headers"], payload["body"])


def parse_queue_message(message: Any) -> list[ObjectCreated]:
    return from_event_grid(json.loads(base64.b64decode(message["MessageText"])))


PARSE: dict[str, Parse] = {
    "gcs": parse_gcs,
    "gcs_notification": parse_gcs,
    "event_grid": from_event_grid,
    "event_grid_cloud_events": from_event_grid,
    "queue_message": parse_queue_message,
    "queue_message_cloud_events": parse_queue_message,
}


def changed(payload_name: str, path: str, value: Any) -> Any:
    """Return a copy of the named payload with `value` at a path such as `0.data.eTag`. MISSING deletes the field."""
    content = copy.deepcopy(PAYLOADS[payload_name])
    node = content
    parts = path.split(".")
    subscripts = [int(part) if part.isdigit() else part for part in parts]  # a number is a list index
    *parents, name = subscripts
    for parent in parents:
        node = node[parent]
    if value is MISSING:
        del node[name]
    else:
        node[name] = value
    return content


FROM_GCS = ObjectCreated(bucket="readmission-parent", key=UPDATE, id="8675309012345678", version="1763632862345678")
FROM_AZURE = ObjectCreated(
    "readmissionparent/parent", UPDATE, "831e1650-001e-001b-66ab-eeb76e069631", "0x8D4BCC2E4835CD0"
)
EXPECTED = {
    "gcs": FROM_GCS,
    "gcs_notification": FROM_GCS,
    "event_grid": FROM_AZURE,
    "event_grid_cloud_events": FROM_AZURE,
    "queue_message": FROM_AZURE,
    "queue_message_cloud_events": FROM_AZURE,
}


def test_cases_cover_every_payload() -> None:
    assert PAYLOADS.keys() == PARSE.keys() == EXPECTED.keys()


@pytest.mark.parametrize("payload_name", PARSE)
def test_payload_identifies_the_created_object(payload_name: str) -> None:
    (event,) = PARSE[payload_name](PAYLOADS[payload_name])
    assert event == EXPECTED[payload_name]
    assert keys.parse(event.key) == keys.Answer("readmission", "hospital-a", 7)


@pytest.mark.parametrize("payload_name", PARSE)
def test_a_redelivery_is_the_same_event(payload_name: str) -> None:
    parse_events = PARSE[payload_name]
    payload = PAYLOADS[payload_name]
    redelivered = copy.deepcopy(payload)
    assert parse_events(redelivered) == parse_events(payload)


REQUIRED_FIELDS = [
    ("gcs", "headers.Ce-Type"),
    ("gcs", "headers.Ce-Id"),
    ("gcs", "body.bucket"),
    ("gcs", "body.name"),
    ("gcs", "body.generation"),
    ("gcs_notification", "body.message.messageId"),
    ("gcs_notification", "body.message.attributes.eventType"),
    ("gcs_notification", "body.message.attributes.bucketId"),
    ("gcs_notification", "body.message.attributes.objectId"),
    ("gcs_notification", "body.message.attributes.objectGeneration"),
    ("event_grid", "0.eventType"),
    ("event_grid", "0.id"),
    ("event_grid", "0.topic"),
    ("event_grid", "0.subject"),
    ("event_grid", "0.data.eTag"),
    ("event_grid_cloud_events", "0.type"),
    ("event_grid_cloud_events", "0.id"),
    ("event_grid_cloud_events", "0.source"),
    ("event_grid_cloud_events", "0.subject"),
    ("event_grid_cloud_events", "0.data.eTag"),
]


@pytest.mark.lengthy
@pytest.mark.parametrize("value", [MISSING, None, "", 7, True, [], {}, ["a"]], ids=str)
@pytest.mark.parametrize(("payload_name", "path"), REQUIRED_FIELDS)
def test_missing_or_invalid_field_is_malformed(payload_name: str, path: str, value: Any) -> None:
    with pytest.raises(InvalidEvent) as caught:
        PARSE[payload_name](changed(payload_name, path, value))
    assert "expected" in str(caught.value)
    field_name = path.split(".")[-1].lower().removeprefix("ce-")
    assert field_name in str(caught.value).lower()


OBJECT_AND_ARRAY_PATHS = [
    ("gcs", "body"),
    ("gcs_notification", "body"),
    ("gcs_notification", "body.message"),
    ("gcs_notification", "body.message.attributes"),
    ("event_grid", "0"),
    ("event_grid", "0.data"),
    ("event_grid_cloud_events", "0.data"),
]


@pytest.mark.parametrize("value", [None, "text", b"bytes", 7], ids=repr)
@pytest.mark.parametrize(("payload_name", "path"), OBJECT_AND_ARRAY_PATHS)
def test_wrong_structure_is_malformed(payload_name: str, path: str, value: Any) -> None:
    with pytest.raises(InvalidEvent, match="expected"):
        PARSE[payload_name](changed(payload_name, path, value))


@pytest.mark.parametrize("payload", [None, "text", b"bytes", 7, True, {}, [None], ["text"], [[]]])
def test_wrong_top_level_value_is_malformed(payload: Any) -> None:
    for parse in (from_event_grid, lambda body: from_gcs(PAYLOADS["gcs"]["headers"], body)):
        with pytest.raises(InvalidEvent, match="expected"):
            parse(payload)


OTHER_TYPES = [
    ("gcs", "headers.Ce-Type", "google.cloud.storage.object.v1.deleted"),
    ("gcs", "headers.Ce-Type", "google.cloud.storage.object.v1.metadataUpdated"),
    ("gcs", "headers.Ce-Type", "google.cloud.storage.object.v1.archived"),
    ("gcs", "headers.Ce-Type", "google.cloud.storage.object.v1.finalized.v2"),
    ("gcs_notification", "body.message.attributes.eventType", "OBJECT_DELETE"),
    ("gcs_notification", "body.message.attributes.eventType", "OBJECT_ARCHIVE"),
    ("gcs_notification", "body.message.attributes.eventType", "OBJECT_METADATA_UPDATE"),
    ("event_grid", "0.eventType", "Microsoft.Storage.BlobDeleted"),
    ("event_grid", "0.eventType", "Microsoft.Storage.BlobTierChanged"),
    ("event_grid", "0.eventType", "Microsoft.EventGrid.SubscriptionValidationEvent"),
    ("event_grid_cloud_events", "0.type", "Microsoft.Storage.BlobDeleted"),
]


@pytest.mark.parametrize(("payload_name", "path", "kind"), OTHER_TYPES)
def test_other_event_types_are_ignored(payload_name: str, path: str, kind: str) -> None:
    assert PARSE[payload_name](changed(payload_name, path, kind)) == []


def test_other_event_types_are_not_validated() -> None:
    assert from_gcs({"ce-type": "google.cloud.audit.log.v1.written"}, None) == []
    assert from_event_grid([{"eventType": "Microsoft.Resources.ResourceWriteSuccess"}]) == []


PLAIN_JSON = [name for name in PARSE if not name.startswith("queue_message")]  # queue messages are base64-encoded


@pytest.mark.parametrize("payload_name", PLAIN_JSON)
@pytest.mark.parametrize("key", ["photos/my cat.jpg", "a+b/ü%2F&.txt", "x", "ключ", "a\nb", "//"])
def test_foreign_key_is_reported_unchanged(payload_name: str, key: str) -> None:
    path, value = {
        "gcs": ("body.name", key),
        "gcs_notification": ("body.message.attributes.objectId", key),
        "event_grid": ("0.subject", f"/blobServices/default/containers/parent/blobs/{key}"),
        "event_grid_cloud_events": ("0.subject", f"/blobServices/default/containers/parent/blobs/{key}"),
    }[payload_name]
    (event,) = PARSE[payload_name](changed(payload_name, path, value))
    assert event.key == key
    assert keys.parse(event.key) is None


@pytest.mark.parametrize("payload_name", PLAIN_JSON)
def test_optional_fields_are_ignored(payload_name: str) -> None:
    optional_paths = {
        "gcs_notification": [
            "body.message.data",
            "body.message.publishTime",
            "body.subscription",
            "body.deliveryAttempt",
        ],
        "gcs": ["headers.Ce-Time", "headers.Ce-Subject", "headers.Ce-Source", "body.size", "body.metageneration"],
        "event_grid": ["0.eventTime", "0.dataVersion", "0.data.api", "0.data.url", "0.data.sequencer"],
        "event_grid_cloud_events": ["0.time", "0.data.url", "0.data.blobType", "0.data.contentLength"],
    }
    for path in optional_paths[payload_name]:
        assert PARSE[payload_name](changed(payload_name, path, MISSING)) == [EXPECTED[payload_name]]
        assert PARSE[payload_name](changed(payload_name, path, {"new": ["kind"]})) == [EXPECTED[payload_name]]


# GCS


@pytest.mark.parametrize("respell", [str.lower, str.upper, lambda name: name.lower().removeprefix("ce-")])
def test_header_case_and_prefix_do_not_matter(respell: Callable[[str], str]) -> None:
    headers = {respell(name): value for name, value in PAYLOADS["gcs"]["headers"].items()}
    assert from_gcs(headers, PAYLOADS["gcs"]["body"]) == [EXPECTED["gcs"]]


def test_prefixed_headers_take_precedence() -> None:
    body = PAYLOADS["gcs"]["body"]
    for others in ({"Id": "another", "Type": "another"}, {"id": "another", "type": "another"}):
        assert from_gcs({**others, **PAYLOADS["gcs"]["headers"]}, body) == [EXPECTED["gcs"]]
        assert from_gcs({**PAYLOADS["gcs"]["headers"], **others}, body) == [EXPECTED["gcs"]]


def test_source_may_include_the_object() -> None:
    source = f"//storage.googleapis.com/projects/_/buckets/readmission-parent/objects/{UPDATE}"
    assert parse_gcs(changed("gcs", "headers.Ce-Source", source)) == [EXPECTED["gcs"]]


def test_redelivery_reports_its_attempt() -> None:
    assert parse_gcs(PAYLOADS["gcs_notification"])[0].attempt == 1
    (redelivery,) = parse_gcs(changed("gcs_notification", "body.deliveryAttempt", 7))
    assert redelivery.attempt == 7
    assert redelivery == EXPECTED["gcs_notification"]  # equality ignores `attempt`


# Azure


@pytest.mark.parametrize("payload_name", ["event_grid", "event_grid_cloud_events"])
@pytest.mark.parametrize("etag", ["0x8D4BCC2E4835CD0", '"0x8D4BCC2E4835CD0"'])
def test_etag_quotes_are_stripped(payload_name: str, etag: str) -> None:
    assert from_event_grid(changed(payload_name, "0.data.eTag", etag)) == [EXPECTED[payload_name]]


@pytest.mark.parametrize("payload_name", ["event_grid", "event_grid_cloud_events"])
def test_an_etag_of_nothing_but_quotes_is_malformed(payload_name: str) -> None:
    with pytest.raises(InvalidEvent, match="eTag"):
        from_event_grid(changed(payload_name, "0.data.eTag", '""'))


@pytest.mark.parametrize("payload_name", ["event_grid", "event_grid_cloud_events"])
def test_a_queue_message_holds_one_event_without_an_array(payload_name: str) -> None:
    assert from_event_grid(PAYLOADS[payload_name][0]) == [EXPECTED[payload_name]]


def test_a_delivery_may_hold_several_events_and_schemas() -> None:
    deleted = changed("event_grid", "0.eventType", "Microsoft.Storage.BlobDeleted")
    events = from_event_grid(PAYLOADS["event_grid"] + deleted + PAYLOADS["event_grid_cloud_events"])
    assert events == [EXPECTED["event_grid"], EXPECTED["event_grid_cloud_events"]]
    assert from_event_grid([]) == []


@pytest.mark.parametrize(
    "subject",
    [
        UPDATE,
        f"/blobServices/default/containers/parent/{UPDATE}",
        "/blobServices/default/containers/parent/blobs/",
        f"/blobServices/default/containers//blobs/{UPDATE}",
        f"/fileServices/default/containers/parent/blobs/{UPDATE}",
        f"x/blobServices/default/containers/parent/blobs/{UPDATE}",
    ],
)
def test_a_subject_that_is_no_blob_is_malformed(subject: str) -> None:
    with pytest.raises(InvalidEvent, match="subject"):
        from_event_grid(changed("event_grid", "0.subject", subject))


@pytest.mark.parametrize(
    "topic",
    [
        "readmissionparent",
        "/storageAccounts/",
        "/storageAccounts/ab",
        "/storageAccounts/abc/x",
        "/storageAccounts/abc_d",
    ],
)
def test_a_topic_that_is_no_storage_account_is_malformed(topic: str) -> None:
    """A topic must end with a storage account's name, which has 3 to 24 letters or digits."""
    with pytest.raises(InvalidEvent, match="topic"):
        from_event_grid(changed("event_grid", "0.topic", topic))


def test_a_blob_may_lie_below_a_folder_called_blobs() -> None:
    subject = "/blobServices/default/containers/parent/blobs/a/blobs/b"
    assert from_event_grid(changed("event_grid", "0.subject", subject))[0].key == "a/blobs/b"


# Random changes


def json_containers(values: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    arrays = st.lists(values, max_size=3)
    objects = st.dictionaries(st.text(), values, max_size=3)
    return arrays | objects


json_scalars = st.none() | st.booleans() | st.integers() | st.text()
json_values = st.recursive(json_scalars, json_containers, max_leaves=8)


@pytest.mark.lengthy
@given(st.sampled_from(sorted(PLAIN_JSON)), st.data())
def test_changed_payload_parses_or_is_malformed(payload_name: str, data: st.DataObject) -> None:
    content = copy.deepcopy(PAYLOADS[payload_name])
    # Descend to a random field, and replace its value. GCS's headers stay a mapping, as in any HTTP request.
    node: Any = content
    while True:
        names = sorted(node) if isinstance(node, dict) else range(len(node))
        name = data.draw(st.sampled_from(names))
        has_children = isinstance(node[name], (dict, list)) and len(node[name]) > 0
        if not has_children or data.draw(st.booleans()):
            break
        node = node[name]
    is_header_map = node is content and payload_name.startswith("gcs") and name == "headers"
    if not is_header_map:
        node[name] = data.draw(json_values)
    try:
        events = PARSE[payload_name](content)
    except InvalidEvent:
        return
    for event in events:
        assert event.version
        for field in (event.bucket, event.key, event.id):
            assert isinstance(field, str)
            assert field != ""
