"""The doctor's remedy for a wrong permission suits the kind of store."""

import pytest

from fedbucket.protocol.probing import Permission
from fedbucket.protocol.stores.memory import MemoryStore


@pytest.mark.parametrize(("url", "remedy"), [("s3://shared", "own access key"), ("gs://shared", "terraform apply")])
def test_only_a_cloud_deployment_is_sent_to_terraform(url, remedy):
    store = MemoryStore(lambda: 0, url)
    assert remedy in Permission(store, "list", "other/", granted=False).check("probe").todo
