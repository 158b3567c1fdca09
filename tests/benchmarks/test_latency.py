"""The latency benchmark counts the cloud SDKs' real requests, and can measure another checkout of the repository."""

import pytest

from benchmarks.clouds.delaying_proxy import delaying_proxy
from benchmarks.clouds.latency import measure_checkout
from benchmarks.clouds.latency_case import Case
from fedbucket.local.emulators.storage import in_environment
from fedbucket.local.emulators.stores.buckets import make_bucket
from fedbucket.protocol import keys
from fedbucket.protocol.stores import exists, open_store
from tests.support.checkout import copy_checkout
from tests.support.servers import emulators


@pytest.mark.lengthy
@pytest.mark.parametrize("cloud", ["gcs", "azure"])
def test_the_proxy_forwards_and_classifies_requests(cloud):
    key = str(keys.Cohort("study", 3))
    requests = []
    with emulators.running(cloud) as bucket:
        make_bucket(bucket)
        with (
            delaying_proxy(emulators.environment(cloud), delay=0, requests=requests) as variables,
            in_environment(variables),
        ):
            open_store(bucket).create(key, b"{}")
            store = open_store(bucket)
            assert store.stat(key).size == 2
            assert store.read(key) == b"{}"
            assert not exists(store, str(keys.Finished("study")))
            assert len(list(store.list("study/rounds/000003/"))) == 1
    kinds = {request.kind for request in requests}
    assert kinds >= {"write Cohort", "stat Cohort", "read Cohort", "stat Finished (absent)", "list study/rounds/N/"}


@pytest.mark.slow
def test_another_checkout_is_measured_per_client_and_round(tmp_path):
    checkout = copy_checkout(tmp_path / "other")
    figures = measure_checkout(checkout, Case("gcp", "table", masks=False, rounds=2, delay=0, timer=600))
    assert figures["checkout"] == str(checkout.resolve())
    assert figures["breakdown"]["client"]["write Answer"] == 1
    assert "write Answer" not in figures["breakdown"]["parent"]
