"""Parse each cloud's "object created" notification into one event type.

A payload is a plain mapping that the function has parsed from JSON. If it does not identify the created object and its
version, parsing raises an error. All other fields are ignored, because the platforms add new ones.

Notifications arrive at least once, and may be late or out of order. A bucket may hold unrelated objects, so a key can
be any text here. The caller uses `protocol.keys.parse` to recognise fedbucket's own keys.
"""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from fedbucket.protocol.errors import InvalidEvent

_GCS_CREATED = "OBJECT_FINALIZE"
_EVENTARC_CREATED = "google.cloud.storage.object.v1.finalized"
_AZURE_CREATED = "Microsoft.Storage.BlobCreated"
_MAX_QUOTED = 80  # an error message quotes a value in full up to this many characters
_SHORTENED_LENGTH = 77  # a longer value is cut to this many characters, followed by "…"

_AZURE_ACCOUNT = re.compile(r".*/storageAccounts/([a-z0-9]{3,24})", re.IGNORECASE | re.ASCII)
_AZURE_BLOB = re.compile(r"/blobServices/default/containers/([^/]+)/blobs/(.+)", re.DOTALL)


@dataclass(frozen=True)
class ObjectCreated:
    """One notification. It may arrive twice, late or out of order.

    Attributes:
        bucket: the part of the bucket's URL after `gs://`, `az://` or `s3://`; in Azure, account/container.
        key: the object's key, without URL escapes.
        id: the platform's id of the event, which a redelivery repeats.
        version: the object's version, if the platform reports it.
        attempt: the number of deliveries, including this one; 1 if the platform does not report it.
    """

    bucket: str
    key: str
    id: str
    version: str | None = None
    attempt: int = field(default=1, compare=False)  # a redelivery is the same event


def parse_json(body: bytes | str) -> Any:
    """Return the JSON in a message; raises InvalidEvent."""
    try:
        return json.loads(body)
    except (ValueError, RecursionError) as error:
        raise InvalidEvent(f"a message: expected JSON, got {_quote(body)}") from error


def from_gcs(headers: Mapping[str, Any], body: Any) -> list[ObjectCreated]:
    """Return the created object of a GCS notification, with its generation; an empty list for other event types.

    Args:
        headers: the request's headers, in upper or lower case. A CloudEvent's attributes are also accepted: they have
            the headers' names without the prefix `ce-`.
        body: the parsed request body. From Pub/Sub, it is the push message of a bucket notification. From Eventarc, it
            is the object's metadata, and `headers` describe the event.

    Raises:
        InvalidEvent: the type is missing, or a creation event lacks its id, bucket, name or generation.
    """
    if isinstance(body, Mapping) and "message" in body:  # only Pub/Sub's body has this field
        return _from_pubsub(body)
    lowered = {name.lower(): value for name, value in headers.items()}
    from_ce_headers = {name.removeprefix("ce-"): value for name, value in lowered.items() if name.startswith("ce-")}
    attributes = lowered | from_ce_headers
    if _read_text(attributes, "type", "a GCS event") != _EVENTARC_CREATED:
        return []
    created = ObjectCreated(
        bucket=_read_text(body, "bucket", "a GCS object"),
        key=_read_text(body, "name", "a GCS object"),
        id=_read_text(attributes, "id", "a GCS event"),
        version=_read_text(body, "generation", "a GCS object"),
    )
    return [created]


def from_event_grid(events: Any) -> list[ObjectCreated]:
    """Return the created objects of an Event Grid delivery, with their ETags. Other event types are skipped.

    Args:
        events: an array, as a webhook receives it, or one event, as a queue message holds it. Both the Event Grid
            schema and CloudEvents 1.0 are accepted.

    Raises:
        InvalidEvent: `events` has neither form, or a creation event lacks its id, account, container, name or eTag.
    """
    if isinstance(events, Mapping):
        events = [events]
    return list(_from_event_grid(events))


def _from_pubsub(push: Mapping[str, Any]) -> list[ObjectCreated]:
    """Parse a Pub/Sub push message. Its attributes identify the object, so its `data` field is ignored."""
    attributes = _require_mapping(push["message"], "a Pub/Sub message").get("attributes")
    if _read_text(attributes, "eventType", "a GCS notification") != _GCS_CREATED:
        return []
    attempt = push.get("deliveryAttempt")  # set only if the subscription has a dead-letter topic
    created = ObjectCreated(
        bucket=_read_text(attributes, "bucketId", "a GCS notification"),
        key=_read_text(attributes, "objectId", "a GCS notification"),
        id=_read_text(push["message"], "messageId", "a Pub/Sub message"),
        version=_read_text(attributes, "objectGeneration", "a GCS notification"),
        attempt=attempt if isinstance(attempt, int) else 1,
    )
    return [created]


def _from_event_grid(events: Any) -> Iterator[ObjectCreated]:
    """Yield the created blobs. The Event Grid schema and CloudEvents differ in the names of two fields."""
    for event in _require_list(events, "an Event Grid delivery"):
        is_cloud_event = isinstance(event, Mapping) and "specversion" in event
        type_field = "type" if is_cloud_event else "eventType"
        source_field = "source" if is_cloud_event else "topic"
        if _read_text(event, type_field, "an Event Grid event") != _AZURE_CREATED:
            continue
        account = _match_field(_AZURE_ACCOUNT, event, source_field).group(1)
        container, key = _match_field(_AZURE_BLOB, event, "subject").groups()
        yield ObjectCreated(
            bucket=f"{account.lower()}/{container}",
            key=key,
            id=_read_text(event, "id", "an Event Grid event"),
            version=_read_etag(event.get("data"), "data of an Event Grid event"),
        )


def _require_mapping(value: Any, what: str) -> Mapping[str, Any]:
    if not isinstance(value, Mapping):
        raise InvalidEvent(f"{what}: expected an object, got {_quote(value)}")
    return value


def _require_list(value: Any, what: str) -> Sequence[Any]:
    if not isinstance(value, Sequence) or isinstance(value, (str, bytes)):
        raise InvalidEvent(f"{what}: expected a list, got {_quote(value)}")
    return value


def _read_text(container: Any, name: str, what: str) -> str:
    value = _require_mapping(container, what).get(name)
    if not isinstance(value, str) or not value:
        raise InvalidEvent(f"{what}: expected text in {name!r}, got {_quote(value)}")
    return value


def _match_field(pattern: re.Pattern[str], event: Mapping[str, Any], name: str) -> re.Match[str]:
    text = _read_text(event, name, "an Event Grid event")
    match = pattern.fullmatch(text)
    if match is None:
        raise InvalidEvent(f"an Event Grid event: expected {name!r} like {pattern.pattern}, got {_quote(text)}")
    return match


def _read_etag(container: Any, what: str) -> str:
    etag = _read_text(container, "eTag", what).strip('"')
    if not etag:
        raise InvalidEvent(f"{what}: the eTag is empty")
    return etag


def _quote(value: Any) -> str:
    """Return a value's repr for a message, shortened to fit `_MAX_QUOTED` characters."""
    text = repr(value)
    if len(text) <= _MAX_QUOTED:
        return text
    return text[:_SHORTENED_LENGTH] + "…"
