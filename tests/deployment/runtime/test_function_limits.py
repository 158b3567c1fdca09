"""A function names the container job when a site's data or training cannot fit into it."""

import subprocess
import sys
import time
from contextlib import nullcontext

import pytest

from fedbucket.client.attempts import attempting, begin_attempt, has_failed
from fedbucket.deployment.runtime.azure_layout import LIBRARY_FOLDER
from fedbucket.deployment.runtime.function_space import require_room_for_model
from fedbucket.deployment.runtime.readiness import check_header
from fedbucket.protocol import keys
from fedbucket.protocol.errors import AccessDenied, LimitExceeded, StoreUnavailable, TaskError
from fedbucket.protocol.settings import ClientSettings
from fedbucket.protocol.stores import gcs, open_store
from fedbucket.protocol.weights.layout import Layout, Tensor
from tests.support.patience import WAIT_TIMEOUT
from tests.support.settings import federation_settings

LIFETIME = 0.02
KILLED = f"""
import os, sys, time
from fedbucket.client.attempts import attempting
from fedbucket.protocol.stores import open_store
state = open_store(sys.argv[1])
markers = len(list(state.list("")))
with attempting(state, "orchard", 0, time_limit=540, lifetime={LIFETIME}):
    while len(list(state.list(""))) < markers + 2:
        time.sleep(0.01)
    os._exit(0)
"""


def write_sparse(path, megabytes):
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("wb") as file:
        file.truncate(megabytes * 10**6)


@pytest.mark.parametrize("cloud", ["azure", "gcp"])
def test_a_site_is_not_ready_if_its_data_do_not_fit(tmp_path, monkeypatch, cloud):
    monkeypatch.setattr(gcs, "open_url", lambda *_: open_store((tmp_path / "bucket").as_uri()))
    if cloud == "azure":
        write_sparse(tmp_path / "app" / LIBRARY_FOLDER / "torch/library.so", 730)
    else:
        monkeypatch.setattr("fedbucket.deployment.runtime.function_space.memory_bytes", lambda: 70 * 10**6)
    arguments = (ClientSettings(id="alder", data="gs://data/scans/"), tmp_path / "app", None, federation_settings())
    write_sparse(tmp_path / "bucket/scans/first.npz", 69)
    check_header(*arguments, is_function=True)
    write_sparse(tmp_path / "bucket/scans/second.npz", 2)
    check_header(*arguments, is_function=False)
    with pytest.raises(TaskError, match=r"not charged.*71.*--job"):
        check_header(*arguments, is_function=True)


@pytest.mark.parametrize(("cloud", "download", "fits"), [("gcp", 0, True), ("gcp", 500, False), ("azure", 500, True)])
def test_a_download_counts_against_the_memory_in_google_cloud(tmp_path, monkeypatch, cloud, download, fits):
    monkeypatch.setattr("fedbucket.deployment.runtime.function_space.memory_bytes", lambda: 4 * 2**30)
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hub"))
    monkeypatch.setenv("TORCH_HOME", str(tmp_path / "torch"))
    write_sparse(tmp_path / "hub/blobs/weights", download)
    (tmp_path / "hub/model.safetensors").symlink_to(tmp_path / "hub/blobs/weights")
    write_sparse(tmp_path / "app" / ("host.json" if cloud == "azure" else "main.py"), 0)
    model = Layout({"weight": Tensor("weight", "F32", (125, 10**6), begin=0, end=0)}, {}, data_begin=0, size=0)
    with nullcontext() if fits else pytest.raises(LimitExceeded, match=r"including 500.MB of downloads.*--job"):
        require_room_for_model(tmp_path / "app", federation_settings(), model)


def test_a_function_does_not_look_at_the_data_of_a_script(tmp_path, monkeypatch):
    def refuse(*_):
        raise AccessDenied("only the script's machine may list these data")

    monkeypatch.setattr(gcs, "open_url", refuse)
    site = ClientSettings(id="alder", data="gs://data/scans/")
    check_header(site, tmp_path, None, federation_settings(trainer="external"), is_function=True)
    with pytest.raises(AccessDenied):
        check_header(site, tmp_path, None, federation_settings(), is_function=True)


@pytest.mark.lengthy
def test_training_that_is_always_killed_is_not_restarted(tmp_path):
    state = open_store(tmp_path.as_uri())
    for _ in range(3):
        subprocess.run([sys.executable, "-c", KILLED, state.url], check=True, timeout=WAIT_TIMEOUT)
    for _ in range(2):
        with pytest.raises(TaskError, match="container job"):
            begin_attempt(state, "orchard", 0, LIFETIME)
        assert len(list(state.list(""))) == 7, "two markers per attempt, and one for the failure"
    assert has_failed(state, "orchard", 0)

    begin_attempt(state, "orchard", 0, 2 * LIFETIME)
    begin_attempt(state, "orchard", 0)  # a job
    state.create(str(keys.Checkpoint("orchard", 0, 0)), b"progress")
    begin_attempt(state, "orchard", 0, LIFETIME)


def test_long_attempts_that_end_by_themselves_are_repeated(tmp_path):
    state = open_store(tmp_path.as_uri())

    def train():
        time.sleep(2 * LIFETIME)
        raise StoreUnavailable("no answer")

    for _ in range(5):
        with pytest.raises(StoreUnavailable), attempting(state, "orchard", 0, time_limit=540, lifetime=LIFETIME):
            train()
