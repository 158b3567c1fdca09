"""`make conformance`, which tests a user's bucket against the store contract."""

import subprocess
import sys
from pathlib import Path

import pytest

from fedbucket.protocol.stores import open_store
from tests.protocol.stores import conformance
from tests.support.patience import WAIT_TIMEOUT
from tests.support.servers.emulators import running
from tests.support.stores.behind import open_with_sdk

ROOT = Path(__file__).parents[3]


def run_conformance(url: str, *options: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", conformance.__name__, url, *options]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=WAIT_TIMEOUT, check=False)


@pytest.mark.lengthy
def test_conforming_bucket_passes_and_is_cleaned_up() -> None:
    with running("gcs") as url:
        open_with_sdk(url).make()
        store = open_store(url)
        store.create("mine/a", b"data")
        # Leave out the races of fifty threads and of eight processes, and the listing of many pages.
        process = run_conformance(f"{url}/mine", "-k", "not fifty and not eight and not pages")
        assert process.returncode == 0, process.stdout
        assert "BROKEN" not in process.stdout
        assert "passed a replaced object cannot be read at its old version [other]" in process.stdout
        assert f"checks passed by {url}/mine" in process.stdout
        assert "versions cannot be forged" in process.stdout
        assert [info.key for info in store.list("")] == ["mine/a"]


@pytest.mark.lengthy
def test_cost_of_forgeable_versions_is_reported() -> None:
    with running("s3") as url:
        open_with_sdk(url).make()
        process = run_conformance(url, "-k", "read_back")
        assert process.returncode == 0, process.stdout
        assert "the aggregator hashes what it reads, and reads every update once more" in process.stdout


@pytest.mark.slow
def test_server_that_omits_zero_sizes_conforms() -> None:
    with running("sizeless") as url:
        open_with_sdk(url).make()
        process = run_conformance(url)
        assert process.returncode == 0, process.stdout
        assert "BROKEN" not in process.stdout


@pytest.mark.lengthy
def test_failed_check_is_named() -> None:
    with running("gcs") as url:
        # The bucket was never created, so the selected check fails.
        process = run_conformance(f"{url}/mine", "-k", "read_back")
        assert process.returncode == 1
        assert "BROKEN an object is read back" in process.stdout
        assert "0 of 1 checks passed" in process.stdout
