"""A real MinIO server on loopback, administered with `mc` as docs/how-to/s3-store.md describes."""

import os
import secrets
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from fedbucket.local.emulators.hosts.ports import free_port
from tests.support.patience import WAIT_TIMEOUT

POLICIES = Path(__file__).parents[3] / "fedbucket/deployment/cloud"


@dataclass(frozen=True)
class Minio:
    port: int
    password: str
    folder: Path

    def mc(self, *arguments: str, check: bool = True) -> bool:
        """Run `mc` as the administrator, and return whether it succeeded. The server's alias is `store`."""
        alias = {"MC_HOST_store": f"http://admin:{self.password}@127.0.0.1:{self.port}", "MC_UPDATE": "off"}
        command = ["mc", "--config-dir", str(self.folder / "mc"), *arguments]
        process = subprocess.run(command, env=os.environ | alias, capture_output=True, text=True, check=False)
        if check:
            assert process.returncode == 0, process.stdout + process.stderr
        return process.returncode == 0

    def environment(self, user: str = "admin", secret: str | None = None) -> dict[str, str]:
        """Return the variables with which a party reaches the server."""
        return {
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{self.port}",
            "AWS_ACCESS_KEY_ID": user,
            "AWS_SECRET_ACCESS_KEY": secret or self.password,
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_CONFIG_FILE": os.devnull,
            "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        }

    def add_party(self, role: str, name: str, bucket: str, federation: str) -> dict[str, str]:
        """Create a user with the role's policy from deploy/s3, and return the user's environment variables."""
        user = f"{bucket}-{name}"
        text = (POLICIES / f"s3-{role}-policy.json").read_text()
        policy = self.folder / f"{user}.json"
        policy.write_text(text.replace("BUCKET", bucket).replace("FEDERATION", federation).replace("CLIENT", name))
        return self.add_user(user, policy)

    def add_user(self, user: str, policy: Path) -> dict[str, str]:
        """Create a user with the policy in a file, and return the user's environment variables."""
        secret = secrets.token_hex(16)
        self.mc("admin", "user", "add", "store", user, secret)
        policy_name = user
        self.mc("admin", "policy", "create", "store", policy_name, str(policy))
        self.mc("admin", "policy", "attach", "store", policy_name, "--user", user)
        return self.environment(user, secret)


@contextmanager
def running_minio(folder: Path) -> Iterator[Minio]:
    """Start the server with its data in `folder`, and stop it afterwards."""
    minio = Minio(free_port(), secrets.token_hex(16), folder)
    settings = {"MINIO_ROOT_USER": "admin", "MINIO_ROOT_PASSWORD": minio.password}
    offline = {"MINIO_UPDATE": "off", "MINIO_CALLHOME_ENABLE": "off", "MINIO_BROWSER": "off"}
    arguments = ["--address", f"127.0.0.1:{minio.port}", "--certs-dir", str(folder / "certs"), str(folder / "data")]
    with (
        (folder / "minio.log").open("w") as log,
        subprocess.Popen(
            ["minio", "server", *arguments], env=os.environ | settings | offline, stdout=log, stderr=log
        ) as server,
    ):
        try:
            deadline = time.monotonic() + WAIT_TIMEOUT
            while not minio.mc("ls", "store", check=False):
                assert server.poll() is None, (folder / "minio.log").read_text()
                assert time.monotonic() < deadline, "MinIO did not start"
                time.sleep(0.2)
            yield minio
        finally:
            server.kill()
