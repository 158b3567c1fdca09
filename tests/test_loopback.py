"""The local servers print a traceback for a bug, and none for a client that disconnects."""

import socket
import struct
import sys
import time
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler
from pathlib import Path

import pytest

import emulation
from fedbucket.loopback import LoopbackServer
from fedbucket.reports.render.serving import page_server
from tests.support.patience import WAIT_TIMEOUT


def reset(connection):
    """Close a socket so that the peer gets ECONNRESET, as when a process exits with unread data."""
    # Lingering with a timeout of 0 makes `close` send a reset.
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    connection.close()


def serve_one_connection(server):
    server.daemon_threads = False  # so that closing the server waits for the handler
    with server:
        server.handle_request()


def test_the_live_report_is_silent_when_a_browser_disconnects(capsys):
    server = page_server(lambda: None, pause=1)
    reset(socket.create_connection(server.server_address))
    serve_one_connection(server)
    assert capsys.readouterr().err == ""


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_emulator_is_silent_on_a_connection_reset(capfd):
    with emulation.gcs_emulator() as emulator:
        connection = HTTPConnection(emulator.environment["STORAGE_EMULATOR_HOST"].removeprefix("http://"))
        connection.request("GET", "/emulator/served")
        connection.getresponse().read()
        # The emulator's newest thread handles this connection. Once it has ended, any traceback has been printed.
        threads = Path(f"/proc/{emulator.pid}/task")
        handler = max(threads.iterdir(), key=lambda thread: int(thread.name))
        reset(connection.sock)
        deadline = time.monotonic() + WAIT_TIMEOUT
        while handler.exists() and time.monotonic() < deadline:
            time.sleep(0.01)
    assert capfd.readouterr().err == ""


def test_a_bug_in_a_handler_keeps_its_traceback(capsys):
    class Broken(BaseHTTPRequestHandler):
        def handle(self):
            raise ZeroDivisionError

    server = LoopbackServer(0, Broken)
    with socket.create_connection(server.server_address):
        serve_one_connection(server)
    assert "ZeroDivisionError" in capsys.readouterr().err
