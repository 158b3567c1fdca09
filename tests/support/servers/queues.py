"""A storage queue in Azurite, and what starts a job by it."""

import base64
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from email.utils import formatdate
from pathlib import Path
from typing import Any

import pytest
from azure.core.pipeline import Pipeline
from azure.core.pipeline.transport import HttpRequest, RequestsTransport
from azure.storage.blob import BlobServiceClient

import emulation
from fedbucket.local.emulators.hosts.ports import free_port
from fedbucket.local.emulators.hosts.process import Process
from fedbucket.local.emulators.stores import processes

_KEY = base64.b64encode(bytes(32)).decode()


@dataclass(frozen=True)
class Queue:
    """A queue.

    Attributes:
        environment: the variables by which a process gets in.
    """

    url: str
    environment: dict[str, str]

    def put(self, text: str) -> None:
        """Add a message."""
        body = f"<QueueMessage><MessageText>{base64.b64encode(text.encode()).decode()}</MessageText></QueueMessage>"
        self.ask("POST", "/messages", body)

    @property
    def length(self) -> int:
        """How many messages there are, hidden ones too: by this the azure-queue scaler goes."""
        return int(self.ask("GET", "?comp=metadata").headers["x-ms-approximate-messages-count"])

    def ask(self, method: str, path: str, body: str = "") -> Any:
        """Send a request, signed."""
        signed: Any = BlobServiceClient.from_connection_string(
            self.environment["AZURE_STORAGE_CONNECTION_STRING"]
        ).credential
        headers = {"x-ms-version": "2021-12-02", "x-ms-date": formatdate(usegmt=True), "Content-Type": "text/xml"}
        request = HttpRequest(method, self.url + path, headers, data=body or None)
        request.headers["Content-Length"] = str(len(body))
        answer = Pipeline(RequestsTransport(), [signed]).run(request).http_response
        assert answer.status_code < 300, answer.text()
        return answer


@contextmanager
def queue(log: Path) -> Iterator[Queue]:
    """Have an empty queue, whose emulator writes into `log`; skip the test where Azurite is not installed."""
    blobs = emulation.find_azurite()
    if blobs is None:
        pytest.skip("Azurite is not installed: make azurite (it needs Node)")
    port = free_port()
    account = emulation.ACCOUNT
    flags = ("--queuePort", str(port), "--disableTelemetry", "--skipApiVersionCheck", "--inMemoryPersistence")
    command = ["node", str(processes.TELLING_AZURITE), str(blobs.parents[1] / "queue/main.js"), *flags]
    text = f"AccountName={account};AccountKey={_KEY};BlobEndpoint=http://127.0.0.1:1/{account}"
    with Process("Azurite's queues", command, {"AZURITE_ACCOUNTS": f"{account}:{_KEY}"}, port, log=log):
        made = Queue(f"http://127.0.0.1:{port}/{account}/objects", {"AZURE_STORAGE_CONNECTION_STRING": text})
        made.ask("PUT", "")
        yield made
