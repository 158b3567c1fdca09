"""`fedbucket client prune` removes the releases of closed rounds, records that, and never redraws their noise.

A *release* is the copy of an uploaded update that a client keeps in its private state.
"""

from pathlib import Path

import pytest
from click.testing import CliRunner

from fedbucket.client.ledger.ledger import Ledger
from fedbucket.client.private_state import PrivateFolder
from fedbucket.deployment.self_hosted.retention import list_removable_releases, prune_releases
from fedbucket.protocol import keys
from fedbucket.protocol.errors import LedgerError
from fedbucket.protocol.stores.file import FileStore
from fedbucket.ui.cli import main
from tests.support.federations.federation import Federation
from tests.support.federations.private import LEDGER, PrivateFederation, agreed_settings
from tests.support.stores.buckets import contents
from tests.support.stores.watched import Crash, CrashingStore, Killed, suppress_injected_failures

# The ledger entry that records the pruning. Entry 0 opens the ledger, and each of the three answered rounds adds two
# entries: one for its charge and one for its release.
PRUNING_ENTRY = f"{LEDGER}000007.json"
DATASET = "data"  # the name of alder's privacy ledger
CLIENT = """
id = "alder"
data = "rows.csv"
state = "{state}"
[[agreement]]
federation = "orchard"
task = "task.py"
parent = "{parent}"
"""


def release(round_: int) -> str:
    return str(keys.Release("orchard", round_))


@pytest.fixture
def federation() -> PrivateFederation:
    """Two rounds have closed, and alder has answered the third."""
    federation = PrivateFederation(agreed_settings("example", rounds=4)).start()
    federation.deliver_until(keys.Receipt("orchard", 2, "alder"))
    assert isinstance(federation, PrivateFederation)
    return federation


def prune(federation: PrivateFederation) -> list[int]:
    """Prune alder's releases, and return their rounds."""
    state = federation.states["alder"]
    removable = list_removable_releases(state, federation.parent_bucket, "orchard")
    prune_releases(state, DATASET, removable.values())
    return list(removable)


def test_prune_removes_and_records_only_closed_releases(federation: PrivateFederation) -> None:
    state = federation.states["alder"]
    before = contents(state)
    assert prune(federation) == [0, 1]
    after = contents(state)
    removed = before.keys() - after.keys()
    assert removed == {release(0), release(1)}
    added = after.keys() - before.keys()
    assert added == {PRUNING_ENTRY}
    chain = Ledger(state, DATASET).chain()
    closed_round_charges = list(chain.charges)[:2]
    assert chain.pruned == set(closed_round_charges)
    assert prune(federation) == []
    assert contents(state) == after
    federation.deliver_all()
    assert len(federation.models) == 5, "the initial model, and one model for each of the four rounds"


def test_the_newest_release_stays_though_its_round_has_closed(federation: PrivateFederation) -> None:
    """The client needs its newest release, here of round 3, to detect a truncated ledger."""
    federation.deliver_all()
    assert federation.finished
    assert prune(federation) == [0, 1, 2]


def test_reopened_pruned_round_is_refused(federation: PrivateFederation) -> None:
    uploads = federation.uploads()
    prune(federation)
    # Roll the parent bucket back to the start of the study, so that round 0 is open again.
    for key in [info.key for info in federation.parent_bucket.list("orchard/")]:
        if not key.endswith(("federation.json", "models/000000.safetensors")):
            federation.parent_bucket.remove(key)
    with pytest.raises(LedgerError, match=f"{release(0)} .* was pruned, since its round had closed"):
        federation.train()
    assert federation.uploads() == uploads
    assert federation.charges() == [("orchard", round_) for round_ in range(3)]


def test_interrupted_prune_is_completed_by_the_next(federation: PrivateFederation) -> None:
    state = federation.states["alder"]
    # Crash after the ledger has recorded the pruning, and before any release is removed.
    plan = Crash(f"create {PRUNING_ENTRY}", "after", Killed)
    removable = list_removable_releases(state, federation.parent_bucket, "orchard")
    with suppress_injected_failures():
        prune_releases(CrashingStore(state, plan), DATASET, removable.values())  # type: ignore[arg-type]
    assert plan.crashed
    entries = [info.key for info in state.list(LEDGER)]
    assert prune(federation) == [0, 1]
    assert [info.key for info in state.list(LEDGER)] == entries
    assert prune(federation) == []


def test_prune_works_without_a_ledger() -> None:
    federation = Federation().run()
    state = federation.states["alder"]
    removable = list_removable_releases(state, federation.parent_bucket, "orchard")
    prune_releases(state, DATASET, removable.values())
    remaining = state.list(keys.releases("orchard"))
    assert [info.key for info in remaining] == [release(2)]


def test_command_previews_and_asks(tmp_path: Path, federation: PrivateFederation) -> None:
    state = PrivateFolder(tmp_path / "state")
    parent = FileStore(tmp_path / "parent")
    for source, target in ((federation.states["alder"], state), (federation.parent_bucket, parent)):
        for key, data in contents(source).items():
            target.create(key, data)
    path = tmp_path / "client.toml"
    path.write_text(CLIENT.format(state=state.url, parent=parent.url))

    def run_prune(*more: str, answer: str = "") -> str:
        return CliRunner().invoke(main, ["client", "prune", str(path), *more], input=answer).output

    prompt = run_prune(answer="n\n")
    assert "orchard: 2 released (" in prompt
    assert "of rounds 1–2, would be removed" in prompt
    assert release(0) in contents(state)
    assert "orchard: 2 removed" in run_prune("--yes")
    remaining = contents(state)
    assert release(0) not in remaining
    assert release(1) not in remaining
    assert release(2) in remaining
    assert run_prune("--yes") == "orchard: nothing to remove\n"
