"""A run survives a dead worker, however many jobs it takes with it, and stops if workers keep dying."""

from concurrent.futures import Future
from concurrent.futures.process import BrokenProcessPool

import pytest

import fedbucket
from fedbucket.local.delivery import Queue
from fedbucket.local.simulator import Simulator
from fedbucket.protocol.errors import RunStopped
from tests.support.studies.member_folders import run

SITES = 22  # a run stops after 8 deaths, so it would stop if each site's lost job counted as a death


class Resubmitted(BaseException):
    """Ends the run as soon as it has survived the lost jobs."""


def run_losing_jobs(folder, monkeypatch, lost_jobs):
    """Run a study in which the sites' first `lost_jobs` jobs fail as if their worker had died."""
    lines = []
    for site in range(SITES):
        lines += [f"s{site},{row % 7},{row % 2}" for row in range(40)]
    (folder / "rows.csv").write_text("\n".join(["site,x,y", *lines]))
    created = run(
        "new", folder / "study", "--from", folder / "rows.csv", "--target", "y", "--site-column", "site", "--no-privacy"
    )
    assert created.exit_code == 0, created.output
    submit = Simulator.submit

    def submit_or_lose(self, method, *arguments):
        nonlocal lost_jobs
        if method != "answer":
            return submit(self, method, *arguments)
        if not lost_jobs:
            raise Resubmitted
        lost_jobs -= 1
        future = Future()
        future.set_exception(BrokenProcessPool())
        return future

    retry = Queue.retry

    def retry_at_once(self, delivery, now):
        """Backdate the failure by a minute, so that its back-off has already passed."""
        return retry(self, delivery, now - 60)

    monkeypatch.setattr(Queue, "retry", retry_at_once)
    monkeypatch.setattr(Simulator, "submit", submit_or_lose)
    fedbucket.run(
        folder / "study", out=folder / "run", changes={"rounds": 3}, simulate=True, baselines=False, quiet=True
    )


@pytest.mark.lengthy
def test_one_death_with_many_pending_jobs_is_survived(tmp_path, monkeypatch):
    with pytest.raises(Resubmitted):
        run_losing_jobs(tmp_path, monkeypatch, lost_jobs=SITES)


@pytest.mark.lengthy
def test_repeated_deaths_stop_the_run(tmp_path, monkeypatch):
    with pytest.raises(RunStopped, match="keep dying"):
        run_losing_jobs(tmp_path, monkeypatch, lost_jobs=100 * SITES)
