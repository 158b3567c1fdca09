"""Test a real bucket against the store contract: `make conformance STORE=gs://bucket/prefix`.

The tests use a new prefix below the given one, and remove it afterwards. The store's SDK finds the credentials and the
endpoint. The credentials must allow creating, reading, listing, overwriting and deleting objects there.
"""

from __future__ import annotations

import os
import sys
import uuid
from collections.abc import Sequence
from pathlib import Path

import pytest

from fedbucket.protocol.errors import StoreError
from fedbucket.protocol.stores import open_store

CONTRACT = Path(__file__).with_name("test_contract.py")


class Findings:
    """A pytest plugin that records whether each test passed, by its name in words."""

    def __init__(self) -> None:
        self.passed: dict[str, bool] = {}

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        # Tests that move the store's clock have no parameter for a real bucket, and pytest names that case NOTSET.
        if "NOTSET" in report.nodeid:
            return
        _, _, test_name = report.nodeid.rpartition("::")
        sentence = test_name.removeprefix("test_").replace("_", " ")
        sentence = sentence.replace("[real]", "").replace("[real-", " [")  # drop the backend's name
        # Setup, call and teardown are reported separately, and all must pass.
        self.passed[sentence] = self.passed.get(sentence, True) and report.passed


def main(url: str, options: Sequence[str] = ()) -> int:
    """Test the bucket. Return 0 if all tests pass and their objects have been removed."""
    scratch_url = f"{url.rstrip('/')}/conformance-{uuid.uuid4().hex[:12]}"
    os.environ["FEDBUCKET_CONFORMANCE"] = scratch_url
    findings = Findings()
    quiet = ("-q", "--no-header", "-p", "no:cacheprovider", "-p", "no:xdist", "--tb=short", "-W", "default")
    exit_status = pytest.main([str(CONTRACT), *quiet, *options], plugins=[findings])

    for sentence, passed in findings.passed.items():
        print("passed" if passed else "BROKEN", sentence)
    print(f"{sum(findings.passed.values())} of {len(findings.passed)} checks passed by {url}")
    has_run_all = exit_status in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED)
    if not has_run_all:
        print("the checks were interrupted, so some did not run")
    conforms = has_run_all and bool(findings.passed) and all(findings.passed.values())
    if conforms:
        print(describe_read_cost(scratch_url))

    is_clean = remove(scratch_url)
    return 0 if conforms and is_clean else 1


def describe_read_cost(url: str) -> str:
    """Describe how often a parent must read each update in this bucket.

    That depends on whether versions are forgeable: whether an object's content can change while its version does not.
    """
    store = open_store(url)
    store.create("version", b"")
    if not store.stat("version").forgeable:
        return "versions cannot be forged: the aggregator reads every update once"
    cost = "the aggregator hashes what it reads, and reads every update once more"
    return f"versions can be forged: {cost}. Turn on object versioning to avoid that."


def remove(url: str) -> bool:
    """Remove everything below `url`, and return whether that succeeded."""
    from tests.support.stores.behind import open_with_sdk  # not before main() has set the variable that the tests read

    try:
        open_with_sdk(url).clear()
        left = [info.key for info in open_store(url).list("")]
    except StoreError as error:
        print(f"could not confirm that the test objects were removed: {error}")
        return False
    print(f"left behind: {len(left)} objects under {url}" if left else f"no test objects remain under {url}")
    return not left


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], sys.argv[2:]))
