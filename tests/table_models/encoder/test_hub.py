"""Error messages for refusals by the Hugging Face Hub, which a local server imitates."""

import json
import os
import subprocess
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread

import pytest

pytest.importorskip("huggingface_hub")
pytestmark = pytest.mark.lengthy

FETCH = """
from fedbucket.protocol.errors import TaskError
from fedbucket.table_models.encoder.files import pin_encoder
for name in ("gated", "unlicensed", "absent", "limited"):
    try:
        pin_encoder(f"org/{name}", "text", "note")
    except TaskError as error:
        print(error)
"""


class Hub(BaseHTTPRequestHandler):
    def do_GET(self):
        if "absent" in self.path:
            self.reply(404, code="RepoNotFound")
        elif "limited" in self.path:
            self.reply(429)
        elif "/tree/" in self.path:
            self.reply(200, [{"type": "file", "path": "config.json", "size": 2, "oid": "b" * 40}])
        elif self.path.startswith("/api/"):
            self.reply(200, {"id": "org/model", "sha": "a" * 40, "siblings": [{"rfilename": "config.json"}]})
        else:
            # A file download. The model "gated" lacks a token (401), and "unlicensed" an accepted licence (403).
            self.reply(401 if "gated" in self.path else 403, code="GatedRepo")

    do_HEAD = do_GET  # noqa: N815

    def reply(self, status, content=None, code=""):
        body = b"" if content is None else json.dumps(content).encode()
        self.send_response(status)
        self.send_header("X-Error-Code", code)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


def test_a_refusal_says_why_and_what_to_do(tmp_path):
    with ThreadingHTTPServer(("127.0.0.1", 0), Hub) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        hub_variables = {
            "HF_ENDPOINT": f"http://127.0.0.1:{server.server_port}",
            "HF_HOME": str(tmp_path),
            "HF_HUB_OFFLINE": "0",
        }
        environment = os.environ | hub_variables | {"NO_PROXY": "127.0.0.1", "HF_HUB_DISABLE_IMPLICIT_TOKEN": "1"}
        # huggingface_hub reads these variables when it is imported, so it needs a new process.
        process = subprocess.run([sys.executable, "-c", FETCH], env=environment, capture_output=True, text=True)
        server.shutdown()
    reasons = ("is gated. Every site needs a token", "is gated", "no such model", "limits the requests")
    for reason, message in zip(reasons, process.stdout.splitlines(), strict=True):
        assert reason in message
        assert "`encoder` in client.toml" in message


@pytest.mark.parametrize("entry", ["gcp_function.client.main", "azure_function.client.function_app"])
def test_a_function_downloads_into_its_temporary_folder(tmp_path, entry):
    code = f"import fedbucket.{entry}, huggingface_hub.constants as hub; print(hub.HF_HUB_CACHE, hub.HF_XET_CACHE)"
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("HF_", "HUGGINGFACE_"))}
    process = subprocess.run(
        [sys.executable, "-c", code], env=environment | {"TMPDIR": str(tmp_path)}, capture_output=True, text=True
    )
    hub_cache, xet_cache = process.stdout.split()
    assert hub_cache.startswith(str(tmp_path))
    assert xet_cache.startswith(str(tmp_path))
