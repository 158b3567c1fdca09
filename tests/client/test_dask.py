"""A client sums a table's blocks of rows on real Dask processes, which all listen on the loopback interface."""

import gc
import json
import logging
import os
import ssl
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest
from distributed import LocalCluster, Security

from fedbucket.client import dask_cluster
from fedbucket.client.blocks import close_clusters
from fedbucket.client.dask_cluster import Cluster
from fedbucket.protocol.errors import BlockLost, ClusterError, SettingsError
from fedbucket.table_models.sums.table_sums import TableSums
from tests.repository.imports import ROOT
from tests.support.data.blocks import client_with, sum_round, use_tiny_blocks, visits, write_parts
from tests.support.data.dask_tasks import KillOnce, describe_worker
from tests.support.data.tables import NUMERIC, schema, table_settings

# Depending on when a process is killed, Dask leaves a socket or a coroutine to the garbage collector.
pytestmark = pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")

SETTINGS = table_settings(table=schema({"age": NUMERIC, "months": NUMERIC}, holdout="secret", method=2))
LAST_FIT_ROUND = SETTINGS.total_rounds - 3  # rounds count from 0, and two evaluation rounds follow
LOOPBACK = ["--host", "127.0.0.1", "--no-dashboard", "--dashboard-address", "127.0.0.1:0"]


class Processes(ExitStack):
    """A `dask scheduler` and its `dask worker`s."""

    def __init__(self, folder, options=()):
        super().__init__()
        self._folder = folder
        self._options = options

    def start_scheduler(self):
        file = self._folder / "scheduler.json"
        deadline = time.monotonic() + 300
        self.scheduler = self._start("scheduler", "--port", "0", "--scheduler-file", file)
        while not (file.exists() and file.read_text().endswith("}")):  # until the JSON is complete
            assert self.scheduler.poll() is None
            assert time.monotonic() < deadline
            time.sleep(0.1)
        self.address = json.loads(file.read_text())["address"]

    def start_worker(self):
        return self._start("worker", self.address, "--nthreads", "1", "--no-nanny", "--local-directory", self._folder)

    def _start(self, *arguments):
        command = [sys.executable, "-m", "dask", *arguments, *LOOPBACK, *self._options]
        process = self.enter_context(subprocess.Popen(command, env=os.environ | {"PYTHONPATH": str(ROOT)}))
        self.callback(process.kill)
        return process


@pytest.fixture
def root(monkeypatch, tmp_path):
    """Make blocks tiny, and yield the folder in which they are stored."""
    yield use_tiny_blocks(monkeypatch, tmp_path)
    close_clusters()
    gc.collect()  # trigger the warnings about Dask's leftovers now, instead of in a later test


@pytest.fixture
def source(root, tmp_path):
    return write_parts(tmp_path / "site", visits(rows=3000))


def sum_with(source, **settings):
    """Split the table into blocks, and return the bytes of its sum in round LAST_FIT_ROUND."""
    return sum_round(
        TableSums(client_with(source, **settings), source.parent, None), SETTINGS, LAST_FIT_ROUND
    ).tobytes()


def kill_in_next_task(monkeypatch, marker, process=None):
    """Let the next task kill a process, by default its own worker."""
    original = Cluster.map

    def map_and_kill(cluster, call, items):
        return original(cluster, KillOnce(call, marker, process), items)

    monkeypatch.setattr(Cluster, "map", map_and_kill)


@pytest.mark.slow
@pytest.mark.lengthy
def test_sums_are_identical_and_never_partial(source, root, tmp_path, monkeypatch):
    expected = sum_with(source)
    with Processes(tmp_path) as processes:
        processes.start_scheduler()
        workers = [processes.start_worker()]
        dask = {"scheduler": processes.address, "timeout": 300}
        assert sum_with(source, dask=dask) == expected

        # A remote worker without TLS is refused. The patched `nthreads` pretends that there is one.
        workers.append(processes.start_worker())
        site_settings = client_with(source, dask=dask)
        observer = Cluster(site_settings.dask, tmp_path, root)
        observer.client.wait_for_workers(2, timeout=300)
        with monkeypatch.context() as patch:
            patch.setattr(observer.client, "nthreads", lambda: {"tcp://worker.invalid:1": 1})
            with pytest.raises(ClusterError, match="has no TLS"):
                next(observer.map(abs, [1]))
        observer.close()
        table_sums = TableSums(site_settings, tmp_path, None)
        assert sum_round(table_sums, SETTINGS, LAST_FIT_ROUND).tobytes() == expected

        # A killed worker does not change the sum.
        with monkeypatch.context() as patch:
            kill_in_next_task(patch, tmp_path / "worker-killed")
            assert sum_round(table_sums, SETTINGS, LAST_FIT_ROUND).tobytes() == expected
        killed_pid = int((tmp_path / "worker-killed").read_text())
        assert killed_pid in [worker.pid for worker in workers]

        # A damaged block fails one attempt, and the next attempt succeeds.
        block = max(root.rglob("*.block"))  # an arbitrary block
        block.write_bytes(bytes(block.stat().st_size))
        with pytest.raises(BlockLost):
            sum_round(table_sums, SETTINGS, LAST_FIT_ROUND)
        assert sum_round(table_sums, SETTINGS, LAST_FIT_ROUND).tobytes() == expected

        # Workers whose software differs from the client's are refused.
        for name, other in [("__version__", "0.0.1"), ("describe_software", lambda: "another processor")]:
            with monkeypatch.context() as patch:
                patch.setattr(dask_cluster, name, other)
                with pytest.raises(ClusterError, match="the same versions"):
                    sum_round(table_sums, SETTINGS, LAST_FIT_ROUND)

        kill_in_next_task(monkeypatch, tmp_path / "scheduler-killed", processes.scheduler.pid)
        with pytest.raises(ClusterError, match="Nothing was sent"):
            sum_round(table_sums, SETTINGS, LAST_FIT_ROUND)


@pytest.mark.slow
@pytest.mark.lengthy
def test_a_named_scheduler_is_reached_with_tls(source, tmp_path):
    security = Security.temporary()
    cert = tmp_path / "cert.pem"
    key = tmp_path / "key.pem"
    cert.write_text(security.tls_client_cert)
    key.write_text(security.tls_client_key)
    options = ["--protocol", "tls", "--tls-ca-file", cert, "--tls-cert", cert, "--tls-key", key]
    with Processes(tmp_path, options) as processes:
        processes.start_scheduler()
        processes.start_worker()
        # These paths are relative to the client's folder, which is `tmp_path`.
        dask = {"scheduler": processes.address, "tls_ca_file": cert.name, "tls_cert": cert.name, "tls_key": key.name}
        assert sum_with(source, dask=dask) == sum_with(source)
        close_clusters()


@pytest.mark.lengthy
def test_local_workers_use_secure_defaults(root, caplog, monkeypatch):
    monkeypatch.setattr(logging.getLogger("distributed"), "propagate", True)  # as under `client run`
    cluster = Cluster(client_with("unused", dask={"workers": 1}).dask, Path(), root)
    try:
        (worker,) = cluster.map(describe_worker, [None])
        sockets = psutil.Process(worker["pid"]).net_connections()
        assert {socket.laddr.ip for socket in sockets} == {"127.0.0.1"}
        assert cluster.client.scheduler.address.startswith("tls://127.0.0.1:")
        for arguments in (cluster.client.connection_args, cluster.client.security.get_listen_args("scheduler")):
            assert arguments["ssl_context"].verify_mode == ssl.CERT_REQUIRED
            assert ssl.OP_IGNORE_UNEXPECTED_EOF in arguments["ssl_context"].options
        assert worker["storage"] == "dict"  # in memory, so that nothing spills to disk
        assert worker["routes"] == []  # no HTTP pages
    finally:
        cluster.close()
    assert not psutil.pid_exists(worker["pid"])
    assert "dashboard at" not in caplog.text
    assert list(root.iterdir()) == []


@pytest.mark.parametrize(
    ("dask", "problem"),
    [
        ({"scheduler": "tcp://192.0.2.1:8786"}, "needs TLS"),
        ({"scheduler": "tcp://0.0.0.0:8786"}, "needs TLS"),
        ({"scheduler": "tcp://127.0.0.1.invalid:8786"}, "needs TLS"),
        ({"scheduler": "cluster.invalid:8786"}, "expected tls://"),
        ({"scheduler": "tls://cluster.invalid:8786"}, "needs tls_ca_file"),
        ({"scheduler": "tcp://127.0.0.1:8786", "tls_cert": "cert.pem"}, "need a scheduler at tls://"),
        ({"scheduler": "tcp://127.0.0.1:8786", "workers": 2}, "either"),
    ],
)
def test_unsafe_settings_are_refused_when_they_are_read(dask, problem):
    with pytest.raises(SettingsError, match=problem):
        client_with("unused", dask=dask)


@pytest.mark.lengthy
def test_only_the_workers_are_limited_to_one_thread(root, monkeypatch):
    monkeypatch.delenv("MKL_NUM_THREADS", raising=False)
    monkeypatch.setenv("OMP_NUM_THREADS", "3")
    cluster = Cluster(client_with("unused", dask={"workers": 2}).dask, Path(), root)
    try:
        assert "MKL_NUM_THREADS" not in os.environ
        assert os.environ["OMP_NUM_THREADS"] == "3"
        cluster.client.wait_for_workers(2, timeout=300)
        processes = cluster.client.run(os.getpid).values()
        assert [psutil.Process(pid).environ()["MKL_NUM_THREADS"] for pid in processes] == ["1", "1"]
    finally:
        cluster.close()


@pytest.mark.lengthy
def test_a_cluster_scales_from_zero(root):
    network = {"protocol": "tcp://", "host": "127.0.0.1", "dashboard_address": None}
    scheduler = {"dashboard": False, "dashboard_address": "127.0.0.1:0"}
    with LocalCluster(n_workers=0, processes=False, scheduler_kwargs=scheduler, **network) as adaptive:
        adaptive.adapt(minimum=0, maximum=1, interval="200ms")
        settings = client_with("unused", dask={"scheduler": adaptive.scheduler_address}).dask
        cluster = Cluster(settings, Path(), root)
        try:
            assert list(cluster.map(abs, [-1, -2])) == [1, 2]
        finally:
            cluster.close()
