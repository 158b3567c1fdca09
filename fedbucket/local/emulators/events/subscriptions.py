"""How each cloud delivers a bucket's notifications to a function, and how it retries.

The waits between attempts are shortened by the factor `SCALE`. A function's time limit is not.
"""

import json
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Protocol

from fedbucket.local.emulators.events.calls import Failed, Request
from fedbucket.local.emulators.events.notifications import Notification, queue_message
from fedbucket.local.emulators.hosts.functions import Host

SCALE = 1 / 200  # for example, Pub/Sub's first wait of 10 s becomes 50 ms
_MAX_DOUBLINGS = 30  # limits the exponent of a growing wait, so that it cannot overflow


class Subscription(Protocol):
    """The route from one bucket to one function."""

    @property
    def name(self) -> str:
        """The subscription's name in logs."""

    @property
    def bucket(self) -> str:
        """The bucket's name, as in `ObjectCreated`."""

    @property
    def host(self) -> Host:
        """The function's host."""

    @property
    def concurrency(self) -> int:
        """The number of concurrent calls."""

    @property
    def dead(self) -> str:
        """The name of the dead-letter topic or poison queue."""

    @property
    def pulled(self) -> bool:
        """Whether the host fetches messages, so that its downtime uses up no attempts."""

    def request(self, notification: Notification, copy: int, attempt: int) -> Request:
        """Return the request for a delivery.

        Args:
            copy: the index among the notification's injected duplicates.
            attempt: the attempt's number, counted from 1.
        """

    def wait(self, attempt: int, age: float, failed: Failed) -> float | None:
        """Return the seconds until the next attempt, or None to give up.

        Args:
            age: the seconds since the notification was posted.
            failed: how the last attempt failed.
        """


@dataclass(frozen=True)
class PubSub:
    """A Pub/Sub subscription that pushes a GCS bucket's notifications to a Cloud Run function, as in `infra/`.

    Attributes:
        first, longest: the first and the longest wait between deliveries, in seconds. Each wait is twice the last.
        tries: the number of deliveries after which a notification is a dead letter.
        timeout: seconds that Pub/Sub waits for an answer.
    """

    bucket: str
    host: Host
    first: float = 10 * SCALE
    longest: float = 270 * SCALE
    tries: int = 100
    timeout: float = 600.0
    pulled = False
    dead = "objects-dead"

    @property
    def name(self) -> str:
        return f"gs://{self.bucket} → {self.host.name}"

    @property
    def concurrency(self) -> int:
        return self.host.instances

    def request(self, notification: Notification, copy: int, attempt: int) -> Request:
        return Request("/", notification.headers, {**notification.body, "deliveryAttempt": attempt}, self.timeout)

    def wait(self, attempt: int, age: float, failed: Failed) -> float | None:
        if attempt >= self.tries:
            return None
        doublings = min(attempt - 1, _MAX_DOUBLINGS)
        return min(self.longest, self.first * 2.0**doublings)


@dataclass(frozen=True)
class StorageQueue:
    """Delivers blob events to an Azure function. Event Grid puts them into a storage queue, which the host polls.

    The host follows these settings of its host.json, with the defaults in parentheses:

    - A message is tried `maxDequeueCount` (5) times, and then moves to the poison queue.
    - The wait between two tries is `visibilityTimeout` (0).
    - `batchSize` (16) plus `newBatchThreshold` (half of `batchSize`) calls run at the same time.

    Attributes:
        queue: the queue's name, as the function's trigger has it.
    """

    bucket: str
    host: Host
    queue: str
    timeout: float = 1800.0  # a function's default time limit on Azure's Flex Consumption plan, in seconds
    lease: float = 600 * SCALE  # if the function never responds, its message is visible again after ten minutes
    poll: float = 60 * SCALE  # an idle host polls once a minute
    pulled = True

    @property
    def name(self) -> str:
        return f"az://{self.bucket} → {self.host.name}"

    @property
    def dead(self) -> str:
        return f"{self.queue}-poison"

    @property
    def concurrency(self) -> int:
        batch = int(self._settings.get("batchSize", 16))
        return batch + int(self._settings.get("newBatchThreshold", batch // 2))

    def request(self, notification: Notification, copy: int, attempt: int) -> Request:
        message = queue_message(notification.body, copy, attempt)
        if self._settings.get("messageEncoding", "base64") == "none":
            message["MessageText"] = json.dumps(notification.body)
        return Request(f"/queue/{self.queue}", {"Content-Type": "application/json"}, message, self.timeout)

    def wait(self, attempt: int, age: float, failed: Failed) -> float | None:
        if failed == "nobody":  # no host is listening
            return self.poll
        if attempt >= int(self._settings.get("maxDequeueCount", 5)):
            return None
        if failed == "lost":  # the function never responded
            return self.lease
        return _parse_duration(self._settings.get("visibilityTimeout", "0:0:0")) * SCALE

    @cached_property
    def _settings(self) -> dict[str, Any]:
        path = self.host.folder / "host.json"
        settings: dict[str, Any] = json.loads(path.read_text()) if path.exists() else {}
        return dict(settings.get("extensions", {}).get("queues", {}))


def _parse_duration(text: str) -> float:
    hours, minutes, seconds = map(float, text.split(":"))
    return hours * 3600 + minutes * 60 + seconds
