"""An Azure storage queue in Azurite, like the one that triggers a client's job."""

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
    """A client of one queue.

    Attributes:
        environment: the variables that give a process access to the queue.
    """

    url: str
    environment: dict[str, str]

    def put(self, text: str) -> None:
        """Add a message."""
        body = f"<QueueMessage><MessageText>{base64.b64encode(text.encode()).decode()}</MessageText></QueueMessage>"
        self.send_request("POST", "/messages", body)

    @property
    def length(self) -> int:
        """The number of messages, including hidden ones, as the azure-queue scaler counts them."""
        return int(self.send_request("GET", "?comp=metadata").headers["x-ms-approximate-messages-count"])

    def send_request(self, method: str, path: str, body: str = "") -> Any:
        """Send a signed request, and return the response."""
        connection_string = self.environment["AZURE_STORAGE_CONNECTION_STRING"]
        credential = BlobServiceClient.from_connection_string(connection_string).credential
        headers = {"x-ms-version": "2021-12-02", "x-ms-date": formatdate(usegmt=True), "Content-Type": "text/xml"}
        request = HttpRequest(method, self.url + path, headers, data=body or None)
        request.headers["Content-Length"] = str(len(body))
        response = Pipeline(RequestsTransport(), [credential]).run(request).http_response
        assert response.status_code < 300, response.text()
        return response


@contextmanager
def queue(log: Path) -> Iterator[Queue]:
    """Yield an empty queue, whose emulator logs to `log`. Skip the test if Azurite is not installed."""
    blob_server = emulation.find_azurite()
    if blob_server is None:
        pytest.skip("Azurite is not installed: make azurite (it needs Node)")
    port = free_port()
    account = emulation.ACCOUNT
    flags = ("--queuePort", str(port), "--disableTelemetry", "--skipApiVersionCheck", "--inMemoryPersistence")
    # TELLING_AZURITE is a launcher script, which ends the server when this process ends.
    command = ["node", str(processes.TELLING_AZURITE), str(blob_server.parents[1] / "queue/main.js"), *flags]
    # The connection string only supplies the credential. Nothing listens at its blob endpoint.
    connection_string = f"AccountName={account};AccountKey={_KEY};BlobEndpoint=http://127.0.0.1:1/{account}"
    with Process("Azurite's queues", command, {"AZURITE_ACCOUNTS": f"{account}:{_KEY}"}, port, log=log):
        new_queue = Queue(
            f"http://127.0.0.1:{port}/{account}/objects", {"AZURE_STORAGE_CONNECTION_STRING": connection_string}
        )
        new_queue.send_request("PUT", "")  # creates the queue
        yield new_queue
