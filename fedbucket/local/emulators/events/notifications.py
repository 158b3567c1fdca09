"""Build each cloud's notification of a new object from its emulator's record."""

import base64
import json
import uuid
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from itertools import count
from typing import Any
from urllib.parse import unquote

from fedbucket.protocol.triggers.events import ObjectCreated, from_event_grid, from_gcs

_TOPIC_PREFIX = (
    "/subscriptions/00000000-0000-0000-0000-000000000000/resourceGroups/emulator"
    "/providers/Microsoft.Storage/storageAccounts/"
)
_MESSAGE_LIFE = timedelta(days=7)  # the queue service's default
_LEASE = timedelta(minutes=10)  # how long Azure's host hides a message that it has fetched
_sequence = count(1)


@dataclass(frozen=True)
class Notification:
    """The request that announces a new object to a function.

    Attributes:
        headers: the HTTP headers.
        body: the request's content, which is sent as JSON.
        created: the object that it announces.
    """

    headers: Mapping[str, str]
    body: Mapping[str, Any]
    created: ObjectCreated


def object_finalized(resource: Mapping[str, Any]) -> Notification:
    """Return the Pub/Sub push message for a finalized object."""
    attributes = {
        "notificationConfig": f"projects/_/buckets/{resource['bucket']}/notificationConfigs/1",
        "eventType": "OBJECT_FINALIZE",
        "payloadFormat": "JSON_API_V1",
        "bucketId": resource["bucket"],
        "objectId": resource["name"],
        "objectGeneration": resource["generation"],
        "eventTime": resource["timeCreated"],
    }
    message_id = str(uuid.uuid4().int)[:16]  # 16 random digits
    published = _format_now()
    message = {
        "attributes": attributes,
        "data": base64.b64encode(json.dumps(resource).encode()).decode(),
        # Pub/Sub sends the id and the time under both spellings.
        "messageId": message_id,
        "message_id": message_id,
        "publishTime": published,
        "publish_time": published,
    }
    body = {"message": message, "subscription": "projects/emulator/subscriptions/objects"}
    (created,) = from_gcs(headers={}, body=body)
    return Notification({"Content-Type": "application/json"}, body, created)


def blob_created(logged: Mapping[str, Any]) -> dict[str, Any]:
    """Return the Event Grid event for a new blob, given the JSON record that `azurite.js` has printed about it."""
    _, account, container, name = unquote(logged["path"]).split("/", 3)
    copied_fields = ("api", "clientRequestId", "requestId", "contentType", "contentLength", "blobType")
    return {
        "topic": _TOPIC_PREFIX + account,
        "subject": f"/blobServices/default/containers/{container}/blobs/{name}",
        "eventType": "Microsoft.Storage.BlobCreated",
        "id": str(uuid.uuid4()),
        "data": {
            **{field: logged[field] for field in copied_fields},
            "eTag": logged["eTag"].strip('"'),
            "url": f"https://{account}.blob.core.windows.net" + logged["path"].removeprefix(f"/{account}"),
            "sequencer": f"{next(_sequence):032x}",
            "storageDiagnostics": {"batchId": str(uuid.uuid4())},
        },
        "dataVersion": "",
        "metadataVersion": "1",
        "eventTime": _format_now(),
    }


def event_grid(event: Mapping[str, Any]) -> Notification:
    """Wrap an Event Grid event as a notification."""
    (created,) = from_event_grid(event)
    return Notification(headers={}, body=event, created=created)


def queue_message(event: Mapping[str, Any], copy: int, dequeue_count: int) -> dict[str, Any]:
    """Wrap an event as a message of an Azure storage queue, in the format that the queue service returns.

    Args:
        copy: distinguishes the messages of an event that was delivered more than once.
        dequeue_count: how often the message has been handed out, this time included.
    """
    inserted = datetime.fromisoformat(event["eventTime"])
    return {
        "MessageId": str(uuid.uuid5(uuid.UUID(event["id"]), str(copy))),
        "InsertionTime": format_datetime(inserted, usegmt=True),
        "ExpirationTime": format_datetime(inserted + _MESSAGE_LIFE, usegmt=True),
        "PopReceipt": base64.b64encode(uuid.uuid4().bytes[:12]).decode(),
        "TimeNextVisible": format_datetime(datetime.now(UTC) + _LEASE, usegmt=True),
        "DequeueCount": dequeue_count,
        "MessageText": base64.b64encode(json.dumps(event).encode()).decode(),
    }


def _format_now() -> str:
    return datetime.now(UTC).isoformat().replace("+00:00", "Z")
