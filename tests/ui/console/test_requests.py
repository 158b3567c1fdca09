"""An overview makes few bucket requests, and caches nothing that can change."""

import shutil

import pytest

from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.client.consortium import relay
from fedbucket.client.consortium.approvals import Approval
from fedbucket.client.consortium.approved_reading import record_reading
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.records import read_members
from fedbucket.protocol.errors import AccessDenied, NotFound
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.stores import open_store
from fedbucket.protocol.stores.file import FileStore
from fedbucket.protocol.stores.memory import MemoryStore
from fedbucket.ui.console.snapshot import Snapshot
from tests.support.studies.member_folders import PRIVACY, MemberFolders, run
from tests.support.ui.visitor import COUNT, ConsoleUser, finish, text

MAX_REQUESTS = 100
NEVER = 2**40  # a timestamp in the far future


def approve_all(folders, names):
    """Approve studies at alder, and let the parent start them.

    The approvals are stored directly, because each run of `approve` would read all earlier approvals.
    """
    member = folders.member("alder")
    members = read_members(folders.bucket, "grove")
    for name in names:
        settings = read_settings(folders.bucket, name)
        record_reading(member.approvals, settings)
        terms = {"settings_sha256": settings.sha256, "answer": "ready", "members": members}
        approval = Approval(federation=name, client="alder", approver="Ash", decided_at=0, expires_at=NEVER, **terms)
        member.approvals.create(str(keys.Approval(name)), approval.to_bytes())
    relay.sweep(member)
    sweep_id = names[0].removeprefix("grove.study-")  # each sweep gets its own id
    parent_rounds.sweep(parent_rounds.Parent(folders.bucket, open_store, time_limit=540), sweep_id)


def count_requests(monkeypatch):
    """Return a list that records each reading request from now on, as (method, store name, key or prefix)."""
    requests = []

    def counted(method):
        def call(store, *arguments, **options):
            _, _, store_name = store.url.rpartition("/")
            key_or_prefix = arguments[:1]  # empty for `folders`, which takes neither
            requests.append((method.__name__, store_name, *key_or_prefix))
            return method(store, *arguments, **options)

        return call

    for name in ("read", "read_into", "list", "stat", "folders"):
        monkeypatch.setattr(FileStore, name, counted(getattr(FileStore, name)))
    return requests


@pytest.mark.slow
def test_a_second_overview_of_50_studies_makes_at_most_100_requests(tmp_path, monkeypatch):
    folders = MemberFolders(tmp_path, clients=("alder",))
    monkeypatch.setattr(folders, "sweep", lambda client: None)  # `start` would poll for birch, which is no member here
    names = []
    for number in range(49):
        privacy = {"mechanism": "none"} if number % 10 == 0 else PRIVACY | {"epsilon": 0.5}
        names.append(folders.start(f"study-{number:02}", table=COUNT, rounds=1, privacy=privacy).name)
    # Finish 47 studies, leave two running, and add one that waits for approval.
    approve_all(folders, names[:47])
    relay.sweep(folders.member("alder"))
    parent_rounds.sweep(parent_rounds.Parent(folders.bucket, open_store, time_limit=540), "last")
    approve_all(folders, names[47:])
    folders.start("study-49")
    requests = count_requests(monkeypatch)
    for visitor in (ConsoleUser(folders.file("alder")), ConsoleUser(folders.bucket.url)):
        first = text(visitor.overview())
        assert first.count(" Finished ") == 47
        assert first.count(" Running ") == 2
        requests.clear()
        assert text(visitor.overview()).count(" Finished ") == 47
        assert len(requests) <= MAX_REQUESTS


@pytest.mark.lengthy
def test_a_second_overview_shows_what_has_changed(folders, alder, coordinator):
    folders.start(table=COUNT, rounds=1)
    assert "Your decision" in text(alder.overview())
    assert "0 of 2 approved" in text(coordinator.overview())
    folders.approve("alder")
    assert "50 % reserved" in text(alder.overview())
    assert "1 of 2 approved" in text(coordinator.overview())
    run("stop", "--parent", folders.bucket.url, "--yes")
    folders.step()
    assert "Stopped" in text(coordinator.overview())
    assert "nothing reserved" in text(alder.overview())
    # Damage a ledger entry that the earlier overviews have already read.
    (folders.root / "alder/state/ledger/data/000001.json").write_text("{}")
    assert "was changed" in text(alder.overview())


@pytest.mark.lengthy
def test_a_bucket_that_was_emptied_is_not_shown_from_memory(tmp_path):
    folders = MemberFolders(tmp_path)
    finish(folders, table=COUNT, rounds=1)
    coordinator = ConsoleUser(folders.bucket.url)
    assert " Finished " in text(coordinator.overview())
    for path in tmp_path.iterdir():
        shutil.rmtree(path)
    MemberFolders(tmp_path).start(terms={"purpose": "Another question"})
    assert "Another question grove.first Prediction model" in text(coordinator.overview())


def test_a_snapshot_reads_single_objects_where_it_may_not_list(monkeypatch):
    def deny(prefix):
        raise AccessDenied(prefix)

    store = MemoryStore(lambda: 0.0)
    store.create("a/one", b"1")
    monkeypatch.setattr(store, "list", deny)
    snapshot = Snapshot(store, earlier={}, current={})
    snapshot.group(["a/"])  # asks the snapshot to cover this prefix with one listing
    assert snapshot.read("a/one") == b"1"
    with pytest.raises(NotFound):
        snapshot.stat("a/two")
