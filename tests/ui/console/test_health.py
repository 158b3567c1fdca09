"""A member's console shows when its own client process fails, and the process retries once the cause may be fixed."""

import os
import re
import time

import pytest

from fedbucket.deployment.self_hosted.health import Health, HealthFolder, Problem
from fedbucket.protocol import keys
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.stores import exists
from tests.support.studies.polling import StopPolling, run_client
from tests.support.ui.visitor import COUNT, ORIGIN, ConsoleUser, list_files, text

pytestmark = pytest.mark.lengthy


@pytest.fixture
def table_path(folders):
    """The original path of alder's table, which is renamed to moved.csv after a study of counts has started."""
    folders.start(table=COUNT, rounds=1)
    folders.approve("alder")
    folders.approve("birch")
    folders.entries.pop(0)  # remove alder from the members for which `step` polls
    folders.step(2)
    path = folders.root / "alder/rows.csv"
    path.rename(path.with_name("moved.csv"))
    return path


def has_answered(folders):
    return exists(folders.bucket, str(keys.Answer("grove.first", "alder", 0)))


def ask_to_retry(visitor):
    return visitor.browser.post(
        f"{visitor.guard.prefix}/retry", data={"csrf": visitor.guard.csrf_token}, headers=ORIGIN
    )


def test_missing_table_is_shown_locally_and_soon_retried(folders, alder, coordinator, table_path, monkeypatch, caplog):
    pages = {}
    pauses = []

    def between_polls(poll_index, seconds):
        pauses.append(seconds)
        if poll_index == 3:
            pages.update(overview=text(alder.overview()), study=text(alder.get()))
            pages["coordinator"] = text(coordinator.overview()) + text(coordinator.get())
            table_path.with_name("moved.csv").rename(table_path)
        if has_answered(folders) or poll_index == 10:
            pages["afterwards"] = text(alder.overview())
            raise StopPolling

    run_client(folders, monkeypatch, between_polls)
    for page in (pages["overview"], pages["study"]):
        assert re.search(
            r"running at our site, but has failed\. Last poll \d+ s ago.*rows\.csv.*Next attempt in 9 min", page
        )
    assert "rows.csv" not in pages["coordinator"]
    parent_files = list_files(folders.root / "parent")
    assert not any(b"rows.csv" in content for content in parent_files.values())
    assert has_answered(folders)
    # The table is restored during pause 3, and the last pause comes after the client's answer.
    seconds_until_answer = sum(pauses[3:-1])
    assert seconds_until_answer <= 3
    assert "fedbucket is running at our site. Last poll" in pages["afterwards"]
    assert "retrying" not in caplog.text  # such a line at every poll would bury the error
    assert "fedbucket is not running at our site" in text(alder.overview())


def test_a_table_that_is_still_being_written_is_not_read(folders, table_path, monkeypatch):
    lines = table_path.with_name("moved.csv").read_text().splitlines()

    def between_polls(poll_index, _):
        if poll_index == 5:
            raise StopPolling
        table_path.write_text("\n".join(lines[: 50 * (poll_index + 1)]))  # the file has grown at every poll

    run_client(folders, monkeypatch, between_polls)
    assert not has_answered(folders)


def test_try_now_retries_at_once(folders, alder, table_path, monkeypatch):
    table_path.with_name("moved.csv").rename(table_path)
    assert ask_to_retry(alder).status_code == 409  # no client process is running yet
    answered = []

    def fail(*_):
        raise TaskError("the disk is full")

    with monkeypatch.context() as broken:
        broken.setattr("fedbucket.table_models.sums.table_sums.TableSums.__call__", fail)

        def between_polls(poll_index, _):
            answered.append(has_answered(folders))
            broken.undo()  # only the first attempt fails
            if poll_index == 2:
                assert "Try now" in text(alder.overview())
                assert ask_to_retry(alder).status_code == 303
            if poll_index == 3:
                raise StopPolling

        run_client(folders, monkeypatch, between_polls)
    assert answered == [False, False, False, True]  # after the failure, the client waits until "Try now" is pressed


def test_console_shows_a_failed_cloud_function(folders):
    folders.start(table=COUNT, rounds=1)
    folders.approve("alder")
    folders.approve("birch")
    folders.step()
    (folders.root / "birch/rows.csv").unlink()
    with pytest.raises(ExceptionGroup):
        folders.step(3)
    page = text(ConsoleUser(folders.file("birch")).overview())
    assert re.search(r"runs in our cloud\. grove.first: it has failed in round 1", page)


def test_one_error_of_several_studies_is_shown_once(folders, alder):
    problems = [Problem(subject=name, message="rows.csv is gone", retry_at=None) for name in ("grove.a", "grove.b")]
    health = Health(polled_at=time.time() - 65, problems=tuple(problems))
    folder = HealthFolder.of_client(folders.file("alder"), os.environ)
    with folder.mark_running():
        folder.write(health)
    page = text(alder.overview())
    assert page.count("rows.csv is gone") == 1
    assert "grove.a and grove.b" in page
    assert re.search(r"Last poll \d+ s ago", page)
