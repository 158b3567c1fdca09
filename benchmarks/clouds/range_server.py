"""Serve one file through the download protocols of three clouds: `python -m benchmarks.clouds.range_server FILE`.

`download.py` starts this server. Every object's content is FILE. Byte ranges are sent straight from the page
cache, so that the benchmark measures the downloading client and not the server. The server prints its URL, and exits
when its standard input closes.
"""

import json
import re
import socketserver
import sys
from email.utils import formatdate
from pathlib import Path
from threading import Thread
from typing import BinaryIO

_CREATED = "2026-01-01T00:00:00.000Z"


class _Connection(socketserver.StreamRequestHandler):
    path: Path

    def _read_headers(self) -> dict[str, str]:
        """Return a request's headers, by their lower-case names."""
        headers = {}
        for line in self.rfile:
            header = line.decode().strip()
            if not header:
                break  # an empty line ends the headers
            name, _, value = header.partition(":")
            headers[name.lower()] = value.strip()
        return headers

    def handle(self) -> None:
        with self.path.open("rb") as file:
            size = self.path.stat().st_size
            while True:
                request_line = self.rfile.readline().decode()
                if not request_line:
                    return  # the client has closed the connection
                headers = self._read_headers()
                self._answer(request_line.split(), headers, file, size)

    def _answer(self, request_line: list[str], headers: dict[str, str], file: BinaryIO, size: int) -> None:
        method, target = request_line[:2]
        is_gcs_metadata_request = target.startswith("/storage/v1/") and "alt=media" not in target
        if is_gcs_metadata_request:
            fields = {
                "name": "object",
                "bucket": "bucket",
                "generation": "1",
                "size": str(size),
                "timeCreated": _CREATED,
            }
            body = json.dumps(fields).encode()
            self._send_headers(200, "application/json", len(body))
            self.wfile.write(body)
            self.wfile.flush()
            return
        first = 0
        last = size - 1
        byte_range = re.fullmatch(r"bytes=(\d+)-(\d+)", headers.get("x-ms-range") or headers.get("range") or "")
        if byte_range:
            first = int(byte_range[1])
            last = min(int(byte_range[2]), size - 1)
            content_range = f"Content-Range: bytes {first}-{last}/{size}\r\n"
            self._send_headers(206, "application/octet-stream", last + 1 - first, content_range)
        else:
            self._send_headers(200, "application/octet-stream", size)
        self.wfile.flush()
        if method == "GET":  # a HEAD request gets only the headers
            self.connection.sendfile(file, first, last + 1 - first)

    def _send_headers(self, status: int, content_type: str, length: int, more_headers: str = "") -> None:
        now = formatdate(usegmt=True)
        modified = formatdate(0, usegmt=True)
        self.wfile.write(
            f"HTTP/1.1 {status} OK\r\nDate: {now}\r\nLast-Modified: {modified}\r\n"
            f'Content-Type: {content_type}\r\nContent-Length: {length}\r\nETag: "1"\r\nx-goog-generation: 1\r\n'
            f"x-ms-blob-type: BlockBlob\r\n{more_headers}\r\n".encode()
        )


class _Server(socketserver.ThreadingTCPServer):
    daemon_threads = True
    request_queue_size = 64


def main() -> None:
    class FileConnection(_Connection):
        path = Path(sys.argv[1])
        wbufsize = -1  # buffered

    with _Server(("127.0.0.1", 0), FileConnection) as server:
        print(f"http://127.0.0.1:{server.server_address[1]}", flush=True)
        Thread(target=server.serve_forever, daemon=True).start()
        sys.stdin.read()
        server.shutdown()


if __name__ == "__main__":
    main()
