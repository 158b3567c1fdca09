"""A short soak test, and checks that it can detect problems."""

from __future__ import annotations

from itertools import islice
from pathlib import Path

import pytest

import emulation
from fedbucket.protocol import keys
from fedbucket.protocol.stores.memory import MemoryStore
from tests.soak.disturbances import Victims, kills, outages
from tests.soak.run import NAME, find_problems, models_in, run_disturbed, run_undisturbed
from tests.support.stores.buckets import Clock

VICTIMS = Victims(
    hosts=["parent 0", "hospital-a 0"],
    durable_stores=["azure", "gcs"],
    clouds=["azure", "gcs", "s3"],
    disks=["own hardware"],
)


@pytest.mark.slow
@pytest.mark.skipif(emulation.find_azurite() is None, reason="Azurite is not installed: make azurite")
def test_killed_processes_do_not_change_the_models(tmp_path: Path) -> None:
    report = run_disturbed(run_undisturbed(tmp_path, rounds_=3), tmp_path / "disturbed", "gcp", seed=3, scale=0.2)
    assert report["wrong"] == []
    assert "kill -9" in {disturbance["kind"] for disturbance in report["done"]}


def test_seed_determines_the_disturbances() -> None:
    for draw_disturbances in (kills, outages):
        original = list(islice(draw_disturbances(7, VICTIMS), 20))
        with_same_seed = list(islice(draw_disturbances(7, VICTIMS), 20))
        with_other_seed = list(islice(draw_disturbances(8, VICTIMS), 20))
        assert original == with_same_seed
        assert original != with_other_seed


def test_every_applicable_disturbance_is_drawn() -> None:
    # Every kind is drawn once before any is repeated, so four draws suffice.
    kinds = {disturbance.kind for disturbance in islice(outages(7, VICTIMS), 4)}
    assert kinds == {"stall", "cut off", "faulty network", "full disk"}
    diskless = Victims(VICTIMS.hosts, VICTIMS.durable_stores, VICTIMS.clouds, disks=[])
    assert "full disk" not in {disturbance.kind for disturbance in islice(outages(7, diskless), 20)}


def test_wrong_models_foreign_keys_and_stalls_are_reported() -> None:
    store = MemoryStore(Clock())
    other = MemoryStore(Clock())
    for bucket, data in ((store, b"model 1"), (other, b"model one")):
        bucket.create(str(keys.Model(NAME, 0)), b"model 0")
        bucket.create(str(keys.Model(NAME, 1)), data)
    expected = models_in(store, rounds_=1)
    # Without finished.json, the run counts as stalled even though its last model exists.
    assert "has stalled: model 1 of 1" in find_problems(store, expected, newest=1)[0]
    for bucket in (store, other):
        bucket.create(str(keys.Finished(NAME)), b"{}")
    assert find_problems(store, expected, newest=1) == []
    assert find_problems(other, expected, newest=1) == ["model 1 differs"]
    store.create(f"{NAME}/stray", b"")
    assert find_problems(store, expected, newest=1) == [f"{NAME}/stray is not a protocol key"]
