"""A real nginx on loopback, with a self-signed certificate."""

import os
import socket
import subprocess
from contextlib import contextmanager

from tests.support.patience import until

CERTIFICATE = (
    "openssl req -x509 -newkey rsa:2048 -nodes -keyout key.pem -out certificate.pem -subj /CN=store"
    " -addext subjectAltName=IP:127.0.0.1"
)


@contextmanager
def serving(command, port, folder):
    log_path = folder / f"{command[0]}.log"

    def is_listening():
        assert server.poll() is None, log_path.read_text()
        with socket.socket() as connection:
            return connection.connect_ex(("127.0.0.1", port)) == 0

    with log_path.open("w") as log, subprocess.Popen(command, cwd=folder, stdout=log, stderr=log) as server:
        try:
            until(is_listening)
            yield
        finally:
            server.kill()


def running_nginx(server, port, folder):
    """Return a context in which nginx runs a `server` block. `folder` gets its certificate.pem and key.pem."""
    subprocess.run(CERTIFICATE.split(), cwd=folder, check=True, capture_output=True)
    modules = ("client_body", "proxy", "fastcgi", "scgi", "uwsgi")
    paths = " ".join(f"{module}_temp_path {folder};" for module in modules)
    process = f"daemon off; master_process off; pid {folder}/nginx.pid; events {{}}"
    if os.geteuid() == 0:  # nginx would give the folder to its default user
        process += " user root;"
    path = folder / "nginx.conf"
    path.write_text(f"{process}\nhttp {{ access_log off; {paths}\n{server}}}\n")
    return serving(["nginx", "-e", "stderr", "-c", path], port, folder)
