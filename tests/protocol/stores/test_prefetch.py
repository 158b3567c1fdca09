"""An early reply serves one call, within its block, and never hides a revocation or a stop from a charge."""

import gc
import weakref
from dataclasses import replace

import numpy as np
import pytest

from fedbucket.aggregator.rounds import request_stop
from fedbucket.client.consortium import relay
from fedbucket.protocol import keys
from fedbucket.protocol.errors import ObjectTooLarge
from fedbucket.protocol.stores import exists
from fedbucket.protocol.stores.cached import ContentCache, StepView
from fedbucket.protocol.stores.prefetch import Reads, prefetch
from tests.support.stores.buckets import Bucket, Clock
from tests.support.stores.prefetching import prefetching
from tests.support.stores.watched import Crash, CrashingStore, Unavailable
from tests.support.studies.consortium import MASKED, Consortium

OLD = "study/old.json"
NEW = "study/new.json"


@pytest.fixture(autouse=True)
def _as_in_a_cloud():
    with prefetching():
        yield


def open_view(plan):
    bucket = Bucket(Clock())
    bucket.create(OLD, b"old")
    return StepView(CrashingStore(bucket, plan), ContentCache())


def test_the_block_sends_no_request_again():
    plan = Crash()
    view = open_view(plan)
    with prefetch(Reads(view, stat=[NEW], read=[OLD], list=["other/"], folders=True)):
        plan.calls.clear()
        assert not exists(view, NEW)
        assert view.read(OLD) == b"old"
        assert list(view.list("other/")) == []
        assert list(view.folders()) == ["study"]
    assert plan.calls == []


def test_a_reply_is_used_once():
    view = open_view(Crash())
    with prefetch(Reads(view, stat=[OLD, NEW])):
        view.inner.create(NEW, b"")
        assert [exists(view, NEW), exists(view, NEW)] == [False, True]


def test_an_early_error_does_not_keep_its_callers_memory():
    def look_up():
        upload = np.zeros(1)
        view = open_view(Crash())
        with prefetch(Reads(view, stat=[OLD, NEW])):
            assert not exists(view, NEW)
        return weakref.ref(upload)

    gc.disable()
    try:
        assert look_up()() is None
    finally:
        gc.enable()


def test_an_unused_reply_ends_with_its_block():
    view = open_view(Crash())
    with prefetch(Reads(view, stat=[OLD, NEW])):
        view.inner.create(NEW, b"")
    assert exists(view, NEW)


def test_a_write_discards_the_replies():
    view = open_view(Crash())
    with prefetch(Reads(view, stat=[OLD, NEW])):
        view.create(NEW, b"")
        assert exists(view, NEW)


def test_an_outage_is_not_taken_for_absence():
    view = open_view(Crash(f"stat {NEW}"))
    with prefetch(Reads(view, stat=[OLD, NEW])), pytest.raises(Unavailable):
        exists(view, NEW)


def test_a_read_keeps_its_limit():
    view = open_view(Crash())
    with prefetch(Reads(view, read=[OLD, NEW])), pytest.raises(ObjectTooLarge):
        view.read(OLD, limit=1)


@pytest.mark.parametrize(("news", "charged"), [("nothing", [0]), ("revocation", []), ("stop", [])])
def test_news_during_training_prevents_the_charge(news, charged):
    consortium = Consortium()
    settings = consortium.start(**MASKED)
    consortium.approve(settings)
    consortium.sweep_clients()
    consortium.deliver_until(keys.Ticket(settings.name, 0))

    def learn(assignment):
        if news == "revocation":
            consortium.approvals["alder"].create(str(keys.Revocation(settings.name)), b"{}")
        elif news == "stop":
            request_stop(consortium.bucket, settings)
        return consortium.learners["alder"](assignment)

    member = consortium.member("alder")
    member = replace(member, client=replace(member.client, learn=learn), running_studies={settings.name})
    relay.handle(member, consortium.events[0])
    assert consortium.charged_rounds(settings)["alder"] == charged
