"""In a local run, an upload is a reflink (a copy-on-write clone) of the client's stored release, where possible.

The two files then share their disk blocks, but a change to one file never affects the other.
"""

import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from fedbucket.protocol import keys
from fedbucket.protocol.stores import ANY_SIZE
from fedbucket.reports.runs.folder import RunFolder

RELEASE = str(keys.Release("orchard", 0))
UPDATE = str(keys.Answer("orchard", "birch", 0))
DATA = bytes(range(251)) * 20_000


@pytest.fixture
def xfs(tmp_path: Path) -> Iterator[Path]:
    """An empty file system that has reflinks."""
    if os.geteuid() != 0 or not shutil.which("mkfs.xfs"):
        pytest.skip("mounting XFS requires root and xfsprogs")
    image = tmp_path / "image"
    folder = tmp_path / "xfs"
    folder.mkdir()
    subprocess.run(["mkfs.xfs", "-q", "-d", f"file,name={image},size=300m"], check=True)
    if subprocess.run(["mount", "-o", "loop", image, folder], check=False).returncode:
        pytest.skip("XFS cannot be mounted here")
    yield folder
    subprocess.run(["umount", folder], check=True)


@pytest.mark.slow
def test_update_shares_disk_blocks_with_its_release(xfs: Path) -> None:
    run = RunFolder(xfs)
    run.state("birch").create(RELEASE, DATA)
    before = shutil.disk_usage(xfs).used
    run.parent.create(UPDATE, DATA)
    assert shutil.disk_usage(xfs).used - before < len(DATA) / 10


@pytest.mark.parametrize("disk", ["tmp_path", pytest.param("xfs", marks=pytest.mark.slow)])
@pytest.mark.parametrize("uploaded", [DATA, DATA[::-1], b"less"], ids=["the release", "same length", "shorter"])
def test_upload_and_release_stay_independent(request: pytest.FixtureRequest, disk: str, uploaded: bytes) -> None:
    run = RunFolder(request.getfixturevalue(disk))
    run.state("birch").create(RELEASE, DATA)
    run.parent.create(UPDATE, uploaded)
    assert run.parent.read(UPDATE, limit=ANY_SIZE) == uploaded
    (run.path / "buckets/parent" / UPDATE).write_bytes(b"forged")
    assert run.state("birch").read(RELEASE, limit=ANY_SIZE) == DATA
