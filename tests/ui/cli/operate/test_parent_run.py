"""`fedbucket parent run`: a federation between buckets and machines of one's own, with no function anywhere."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from fedbucket.aggregator.inspection import verify
from fedbucket.aggregator.rounds import Parent
from fedbucket.protocol.errors import StoreUnavailable
from fedbucket.protocol.stores import exists
from fedbucket.ui.cli import main
from tests.support.deployment.own_machine import PLAIN, Own


def run(*arguments: object, status: int = 0) -> str:
    done = CliRunner().invoke(main, [str(argument) for argument in arguments])
    assert done.exit_code == status, f"status {done.exit_code}\n{done.output}\n{done.exception!r}"
    return done.output


def test_parent_and_client_take_turns_until_the_run_is_finished(tmp_path: Path) -> None:
    own = Own(tmp_path, PLAIN)
    own.start()
    for _ in range(PLAIN.rounds):
        run("client", "run", "--once", own.toml)
        run("parent", "run", "--once", own.parent.url)
    run("parent", "run", own.parent.url)  # it looks once, and ends
    assert exists(own.parent, "orchard/public/finished.json")
    assert [verdict.verdict for verdict in verify(own.parent, "orchard")] == ["good", "good"]


def test_a_look_at_which_something_fails_is_no_success(tmp_path: Path) -> None:
    own = Own(tmp_path, PLAIN)
    own.start()
    (tmp_path / "parent/orchard/public/federation.json").write_text("{}")
    assert "federation.json" in run("parent", "run", "--once", own.parent.url, status=1)


def test_a_bucket_that_does_not_answer_for_a_moment_ends_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    own = Own(tmp_path, PLAIN)
    looks = list[str]()

    def sweep(_: Parent, firing: str, only: object = None) -> None:
        looks.append(firing)
        if len(looks) == 1:
            raise StoreUnavailable("no answer")
        own.parent.create("orchard/public/finished.json", b"")

    own.start()
    monkeypatch.setattr("fedbucket.aggregator.rounds.sweep", sweep)
    run("parent", "run", "--every", 1, own.parent.url)
    assert len(looks) == 2


def test_what_is_no_bucket_is_refused(tmp_path: Path) -> None:
    assert "expected" in run("parent", "run", "--once", tmp_path / "parent.tom", status=1)
