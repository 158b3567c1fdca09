"""A client's data in a cloud's bucket may have any names. The keys of the protocol stay restricted."""

import pytest

from fedbucket.client.data import fetch
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.stores.cloud import CloudObject, CloudStore, Page
from fedbucket.protocol.stores.s3 import S3Store
from tests.support.stores.backends import BACKENDS

NAMES = ["February (1).csv", "März.csv", "year=2024/ward=Day%20care/part-0.csv"]
CLOUDS = [name for name in BACKENDS if name in ("gcs", "s3", "azure")]


@pytest.mark.lengthy
@pytest.mark.parametrize("bucket", CLOUDS, indirect=True)
def test_prefix_is_copied_without_directory_markers(bucket, tmp_path):
    for name in NAMES:
        bucket.replace(bucket.key(f"my lake/{name}"), name.encode())
    # Some tools mark a folder with an empty object of the same name.
    for marker in ("my lake", "my lake/year=2024"):
        bucket.replace(bucket.key(marker), b"")
    copy = fetch(bucket.store, bucket.key("my lake"), tmp_path / "copies")
    paths = [path for path in copy.rglob("*") if path.is_file()]
    files = {path.relative_to(copy).as_posix(): path.read_bytes() for path in paths}
    assert files == {name: name.encode() for name in NAMES}
    assert bucket.listed() == []  # the protocol's own listing skips these names


@pytest.mark.parametrize("name", ["../outside", "a/../../outside", "/outside", "a//b", "x" * 300])
def test_a_name_that_would_leave_the_local_copy_is_refused(tmp_path, name):
    """A name is also refused if one of its parts is empty, or is too long for a file name."""

    class Listing(S3Store):
        def __init__(self):
            CloudStore.__init__(self, "s3://own", "")

        def _page(self, prefix, delimiter, token):
            return Page([CloudObject(f"lake/{name}", size=1, version="1", created=0, now=0)], [], None)

    with pytest.raises(SettingsError, match="cannot be a local path"):
        fetch(Listing(), "lake/", tmp_path / "copies")
    assert not list(tmp_path.iterdir())
