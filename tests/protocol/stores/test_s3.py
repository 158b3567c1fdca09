"""`s3://`: an ETag is an MD5, which two contents can share; in a bucket that keeps versions each object has an id."""

from collections.abc import Callable, Iterator

import numpy as np
import pytest

from fedbucket.protocol.errors import VersionMismatch
from fedbucket.protocol.stores import open_store
from fedbucket.protocol.weights import layout
from fedbucket.protocol.weights.file import open_weights
from tests.support.servers.emulators import running
from tests.support.stores import contract
from tests.support.stores.backends import Bucket
from tests.support.stores.behind import S3, behind


@pytest.fixture
def versioned() -> Iterator[Bucket]:
    """A bucket that keeps versions."""
    with running("s3") as url:
        opened = behind(url)
        opened.make()
        assert isinstance(opened, S3)
        opened.client.put_bucket_versioning(Bucket=opened.name, VersioningConfiguration={"Status": "Enabled"})
        yield Bucket(open_store(url), opened.replace)


def test_a_version_can_be_forged_only_where_the_bucket_keeps_none(versioned: Bucket) -> None:
    versioned.store.create("a", b"data")
    assert not versioned.store.stat("a").forgeable
    with running("s3") as url:
        behind(url).make()
        store = open_store(url)
        store.create("a", b"data")
        assert store.stat("a").forgeable


def test_an_etag_proves_nothing_though_the_bucket_keeps_versions_by_now(versioned: Bucket) -> None:
    version = versioned.store.create("a", layout.dump({"w": np.zeros(1)}, {}))
    assert not open_weights(versioned.store, "a", version).forgeable
    assert open_weights(versioned.store, "a", version.partition(":")[0]).forgeable


def test_an_object_replaced_by_one_of_the_same_etag_has_another_version(versioned: Bucket) -> None:
    version = versioned.store.create("a", b"data")
    etag = version.partition(":")[0]
    versioned.replace("a", b"data")
    assert versioned.store.stat("a").version != version
    with pytest.raises(VersionMismatch):
        versioned.store.read("a", version)
    with pytest.raises(VersionMismatch):
        contract.read_range(versioned.store, "a", 0, 4, version)
    assert versioned.store.read("a", etag) == b"data"  # as a listing tells it


@pytest.mark.parametrize(
    "promise",
    [
        contract.check_what_was_created_is_read_back,
        contract.check_create_stat_and_list_tell_the_same_version,
        contract.check_a_taken_key_stays_as_it_is,
        contract.check_a_streamed_object_is_invisible_until_it_is_complete,
        contract.check_ranges_are_read_from_first_middle_and_last_byte,
        contract.check_what_was_removed_is_gone_and_nothing_else,
    ],
    ids=lambda promise: promise.__name__,
)
def test_a_bucket_that_keeps_versions_keeps_the_other_promises(
    versioned: Bucket, promise: Callable[[Bucket], None]
) -> None:
    promise(versioned)
