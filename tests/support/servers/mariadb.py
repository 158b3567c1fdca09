"""A real MariaDB server on a free loopback port, from Debian's mariadb-server-core and mariadb-client-core."""

import getpass
import secrets
import shutil
import subprocess
import tempfile
import time
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pymysql
from pymysql.constants import CLIENT

from fedbucket.local.emulators.hosts.ports import free_port
from tests.support.patience import WAIT_TIMEOUT


@dataclass(frozen=True)
class MariaDb:
    """A running server, whose user may do everything."""

    port: int
    password: str

    def url(self, database):
        return f"mysql+pymysql://analyst:{self.password}@127.0.0.1:{self.port}/{database}"

    def execute(self, script, database=None):
        account = {"host": "127.0.0.1", "port": self.port, "user": "analyst", "password": self.password}
        options = {"database": database, "autocommit": True, "client_flag": CLIENT.MULTI_STATEMENTS}
        with pymysql.connect(**account, **options) as connection, connection.cursor() as cursor:
            cursor.execute(script)

    def create_database(self):
        name = f"site_{secrets.token_hex(6)}"
        self.execute(f"CREATE DATABASE {name} CHARACTER SET utf8mb4")
        return name


def find_mariadb():
    return shutil.which("mariadbd") or shutil.which("/usr/sbin/mariadbd")


@contextmanager
def running_mariadb(program):
    """Start a server in a temporary folder, and stop it afterwards by its process id."""
    server = MariaDb(free_port(), secrets.token_hex(16))
    with tempfile.TemporaryDirectory(prefix="mariadb-") as name:
        folder = Path(name)
        common = ["--no-defaults", f"--datadir={folder}/data", f"--tmpdir={folder}", "--innodb-log-file-size=8M"]
        common += ["--skip-name-resolve"]
        subprocess.run(["mariadb-install-db", *common, "--skip-test-db"], check=True, capture_output=True)
        (folder / "init.sql").write_text(
            f"GRANT ALL ON *.* TO analyst@'127.0.0.1' IDENTIFIED BY '{server.password}' WITH GRANT OPTION;\n"
        )
        command = [program, *common, f"--user={getpass.getuser()}", f"--init-file={folder}/init.sql"]
        command += ["--bind-address=127.0.0.1", f"--port={server.port}", f"--socket={folder}/socket"]
        with (folder / "log").open("w") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
            try:
                wait_until_ready(process, folder / "log")
                yield server
            finally:
                process.kill()


def wait_until_ready(process, log):
    deadline = time.monotonic() + WAIT_TIMEOUT
    while "ready for connections" not in log.read_text():
        if process.poll() is not None or time.monotonic() > deadline:
            raise RuntimeError(f"MariaDB did not start:\n{log.read_text()}")
        time.sleep(0.05)
