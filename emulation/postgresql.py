"""A real PostgreSQL server on a free loopback port, without a Unix socket. `make tools` installs the programs."""

import os
import pwd
import secrets
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psycopg

from fedbucket.local.emulators.hosts.ports import free_port

USER = "analyst"
_STARTUP_TIMEOUT = 60  # seconds


@dataclass(frozen=True)
class Postgres:
    """A running server, whose only user signs in with a password."""

    port: int
    password: str

    def url(self, database: str = "postgres") -> str:
        """Return the SQLAlchemy URL of a database, with the password."""
        return f"postgresql+psycopg://{USER}:{self.password}@127.0.0.1:{self.port}/{database}"

    def connect(self, database: str = "postgres") -> psycopg.Connection[Any]:
        """Return a connection that commits each statement."""
        return psycopg.connect(self.url(database).replace("+psycopg", ""), autocommit=True, gssencmode="disable")

    def create_database(self) -> str:
        """Create an empty database, and return its name."""
        name = f"site_{secrets.token_hex(6)}"
        with self.connect() as connection:
            connection.execute(f"CREATE DATABASE {name}")
        return name


def _unprivileged_options() -> dict[str, Any]:
    """Return the arguments of `subprocess` that drop root's privileges, because PostgreSQL refuses to run as root."""
    if os.geteuid() != 0:
        return {}
    nobody = pwd.getpwnam("nobody")
    return {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}


def find_programs() -> Path | None:
    """Return the folder of the first `initdb` that the server's user can run: on PATH, or where Debian puts it."""
    candidates = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
    on_path = shutil.which("initdb")
    if on_path:
        candidates.insert(0, Path(on_path).resolve())
    for initdb in candidates:
        with suppress(OSError, subprocess.CalledProcessError):
            subprocess.run([initdb, "--version"], cwd="/", check=True, capture_output=True, **_unprivileged_options())
            return initdb.parent
    return None


@contextmanager
def running_postgres(programs: Path) -> Iterator[Postgres]:
    """Start a server in a temporary folder, and stop it afterwards by its process id."""
    server = Postgres(free_port(), secrets.token_hex(16))
    with tempfile.TemporaryDirectory(prefix="postgres-") as name:
        folder = Path(name)
        (folder / "password").write_text(server.password)
        account = _unprivileged_options()
        if account:  # the server will run as "nobody", who needs access to these files
            for path in (folder, folder / "password"):
                os.chown(path, account["user"], account["group"])
        run_options = {"cwd": folder, "env": {"LC_ALL": "C"}, **account}
        init_flags = ["-D", "data", "-U", USER, "--pwfile=password", "--auth=scram-sha-256", "-E", "UTF8", "--no-sync"]
        subprocess.run([programs / "initdb", *init_flags], check=True, capture_output=True, **run_options)
        arguments = ["-D", "data", "-h", "127.0.0.1", "-p", str(server.port), "-c", "unix_socket_directories="]
        arguments.append("-F")  # no fsync
        with (
            (folder / "log").open("w") as log,
            subprocess.Popen([programs / "postgres", *arguments], stdout=log, stderr=log, **run_options) as process,
        ):
            try:
                _wait_until_ready(server, process, folder / "log")
                yield server
            finally:
                process.send_signal(signal.SIGINT)  # the fast shutdown, which also ends the server's children


def _wait_until_ready(server: Postgres, process: subprocess.Popen[bytes], log: Path) -> None:
    deadline = time.monotonic() + _STARTUP_TIMEOUT
    while process.poll() is None and time.monotonic() < deadline:
        if "ready to accept connections" in log.read_text():
            server.connect().close()
            return
        time.sleep(0.05)
    raise RuntimeError(f"PostgreSQL did not start:\n{log.read_text()}")
