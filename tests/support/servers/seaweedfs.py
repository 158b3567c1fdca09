"""Real SeaweedFS and nginx servers on loopback, set up by the blocks of docs/how-to/s3-store.md."""

import os
import re
import secrets
import shlex
import subprocess
from contextlib import ExitStack, contextmanager

import boto3
from botocore.exceptions import ClientError

from fedbucket.local.emulators.hosts.ports import free_port
from tests.support.checkout import ROOT
from tests.support.patience import WAIT_TIMEOUT, until
from tests.support.servers.nginx import running_nginx, serving

GUIDE = (ROOT / "docs/how-to/s3-store.md").read_text(encoding="utf-8")
START, CREATE_BUCKET, NGINX_SERVER, CREATE_KEY, REVOKE_KEY, _ = re.findall(r"(?s)```\w+\n(.*?)```", GUIDE)
PORTS = [f"{part}.{port}" for part in ("master", "volume", "filer", "s3") for port in ("port", "port.grpc")]


class SeaweedFs:
    """The store with the bucket "shared". `secrets` has each party's secret key."""

    def __init__(self, folder):
        self.folder = folder
        distinct_ports = set()
        while len(distinct_ports) <= len(PORTS):
            distinct_ports.add(free_port())
        self.nginx_port = distinct_ports.pop()
        self.ports = dict(zip(PORTS, distinct_ports, strict=True))
        self.secrets = {}

    def run_block(self, block, party, folder):
        secret = self.secrets.setdefault(party, secrets.token_hex(16))
        script = block.replace(":9333", f":{self.ports['master.port']}.{self.ports['master.port.grpc']}")
        variables = os.environ | {"PARTY": party, "SECRET": secret}
        subprocess.run(["bash", "-ec", script], cwd=folder, env=variables, check=True, timeout=WAIT_TIMEOUT)

    def environment(self, party):
        return {
            "AWS_ENDPOINT_URL": f"https://127.0.0.1:{self.nginx_port}",
            "AWS_CA_BUNDLE": str(self.folder / "certificate.pem"),
            "AWS_ACCESS_KEY_ID": party,
            "AWS_SECRET_ACCESS_KEY": self.secrets[party],
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_CONFIG_FILE": os.devnull,
            "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        }

    def connect(self, party, is_direct=False, config=None):
        """Return a party's SDK client. A direct one does not go through nginx."""
        variables = self.environment(party)
        endpoint = f"http://127.0.0.1:{self.ports['s3.port']}" if is_direct else variables["AWS_ENDPOINT_URL"]
        session = boto3.Session(party, self.secrets[party], region_name="us-east-1")
        return session.client("s3", endpoint_url=endpoint, verify=variables["AWS_CA_BUNDLE"], config=config)


def is_denied(call, **arguments):
    """Return whether an SDK's call for the shared bucket is refused. Any other failure is raised."""
    try:
        call(Bucket="shared", **arguments)
    except ClientError as error:
        if error.response["ResponseMetadata"]["HTTPStatusCode"] != 403:
            raise
        return True
    return False


def _configure_nginx(store):
    server = NGINX_SERVER.replace("listen 443", f"listen 127.0.0.1:{store.nginx_port}")
    return server.replace(":8333;", f":{store.ports['s3.port']};").replace("/etc/store", str(store.folder))


@contextmanager
def running_seaweedfs(folder):
    """Start both servers with their files in `folder`, and stop them afterwards."""
    store = SeaweedFs(folder)
    weed = shlex.split(START.replace("/srv/store", "."))
    weed += [f"-{name}={port}" for name, port in store.ports.items()]
    weed += ["-master.volumeSizeLimitMB=32", "-master.peers=none"]  # for a small disk, and a quick start
    with ExitStack() as stack:
        stack.enter_context(serving(weed, store.ports["s3.port"], folder))
        stack.enter_context(running_nginx(_configure_nginx(store), store.nginx_port, folder))
        store.run_block(CREATE_BUCKET, "admin", folder)
        administrator = store.connect("admin")
        until(lambda: not is_denied(administrator.list_objects_v2))
        yield store
