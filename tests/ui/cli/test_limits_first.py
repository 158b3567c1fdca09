"""An oversized file is refused from its header. The tests set a memory limit that reading it would exceed."""

import re
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock
from zipfile import ZIP_DEFLATED, ZipFile

import numpy as np
import pandas as pd
import pytest

import fedbucket
from fedbucket.protocol.errors import FedbucketError
from fedbucket.protocol.weights import layout
from fedbucket.studies.create import trial_sites
from fedbucket.tables.schema import site_split
from tests.support.studies.member_folders import run

pytestmark = [pytest.mark.lengthy, pytest.mark.skipif(sys.platform != "linux", reason="the cap reads /proc")]

LARGE = 2**26  # this many four-byte numbers take 256 MiB, twice what CAPPED allows
# Runs a command with at most 128 MiB of memory beyond that of its imports.
CAPPED = """
import re, resource, sys
from fedbucket.ui.cli import load_command, main

load_command("new")
load_command("client submit")
used = 1024 * int(re.search(r"VmData:\\s*(\\d+)", open("/proc/self/status").read())[1])
resource.setrlimit(resource.RLIMIT_DATA, (used + 2**27, used + 2**27))
main(sys.argv[1:])
"""


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run_capped(*arguments):
    process = subprocess.run([sys.executable, "-c", CAPPED, *arguments], capture_output=True, text=True)
    assert "Traceback" not in process.stderr
    return process.stdout + process.stderr


@pytest.fixture
def client(tmp_path):
    """The settings of a client that has fetched a model of three weights."""
    np.savez("initial.npz", w=np.zeros(3, np.float32))
    run("new", "loop", "--weights", "initial.npz", "--client", "north=300", "--client", "south=200", "--no-privacy")
    bucket = (tmp_path / "bucket").as_uri()
    started = run("start", "loop/federation.toml", "--parent", bucket, "--yes").output
    digest = re.search("[0-9a-f]{64}", started)[0]
    file = Path("loop/clients/north.toml")
    pinned = file.read_text().replace(
        "[[agreement]]", f'[[agreement]]\nparent = "{bucket}"\nsettings_sha256 = "{digest}"'
    )
    file.write_text(f'state = "{(tmp_path / "state").as_uri()}"\n{pinned}')
    run("client", "fetch", file, "--out", "global.npz", "--timeout", "0")
    return file


def append_large_array(name, dtype):
    with (
        ZipFile("trained.npz", "a", ZIP_DEFLATED, compresslevel=1) as archive,
        archive.open(f"{name}.npy", "w") as file,
    ):
        np.save(file, np.zeros(LARGE, dtype))


def test_an_archive_of_another_shape_is_not_expanded(client):
    append_large_array("w", np.float32)
    assert "expected (3,)" in run_capped("client", "submit", client, "trained.npz")
    # `new` has no agreed shape to compare with, so it tries to load the array.
    assert "does not fit into memory" in run_capped(
        "new", "other", "--weights", "trained.npz", "--client", "a=1", "--client", "b=1", "--no-privacy"
    )


def test_a_tensor_that_is_not_sent_is_not_expanded(client):
    np.savez("trained.npz", w=np.ones(3, np.float32))
    append_large_array("counter", np.int32)  # integer tensors are not sent
    assert "uploaded" in run_capped("client", "submit", client, "trained.npz")


def test_a_safetensors_file_of_another_shape_is_not_read(client):
    with Path("trained.safetensors").open("wb") as file:
        header_size = file.write(layout.encode_header({"w": ("F32", (LARGE,))}, {}))
        file.truncate(header_size + 4 * LARGE)
    assert "expected (3,)" in run_capped("client", "submit", client, "trained.safetensors")


def test_a_wide_file_is_refused_from_its_header():
    column_count = 5000

    def constant_row(number):
        return ",".join([str(number)] * column_count)

    header = ",".join(f"gene{number}" for number in range(column_count))
    rows = (constant_row(number) for number in range(1000))
    Path("wide.csv").write_text("\n".join([header, *rows]))
    assert "at most 2,000 columns" in run_capped("new", "study", "--from", "wide.csv")


@pytest.mark.parametrize(("columns", "limit"), [(2500, "2,000"), (20_001, "20,000")])
def test_a_wide_frame_is_refused_before_its_rows_are_surveyed(monkeypatch, columns, limit):
    """A study may use at most 2,000 columns, and a table may have at most 20,000, used or not."""
    monkeypatch.delattr(trial_sites, "Sites")  # so that any attempt to survey the rows fails
    with pytest.raises(FedbucketError, match=f"at most {limit} columns"):
        fedbucket.new(pd.DataFrame(np.zeros((9, columns))).add_prefix("gene"), sites=3)


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_chosen_inputs_may_come_from_a_wide_frame(monkeypatch):
    monkeypatch.setattr("fedbucket.tables.schema.width.MAX_COLUMNS", 5)
    monkeypatch.setattr(site_split, "read_names", Mock(wraps=site_split.read_names))
    frame = pd.DataFrame(np.random.default_rng(0).integers(2, size=(200, 40))).add_prefix("gene")
    study = fedbucket.new(frame, sites=2, target="gene0", inputs=["gene1"])
    assert list(study.settings.table.inputs) == ["gene1"]
    assert site_split.read_names.call_count == 1  # the header is not read again for each column


def test_estimator_refuses_too_many_inputs_early(monkeypatch):
    monkeypatch.delattr(trial_sites, "Sites")  # so that any attempt to survey the rows fails
    with pytest.raises(FedbucketError, match="at most 2,000 columns"):
        fedbucket.FederatedRegressor(n_sites=3).fit(np.zeros((9, 2500)), np.arange(9))
