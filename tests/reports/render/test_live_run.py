"""The live page follows a local run through its rounds and its baselines to the final report."""

import re
from threading import Thread

import pytest

from fedbucket.local import results
from fedbucket.local.run import run_federation
from fedbucket.protocol.errors import RunStopped
from fedbucket.reports.render.page import render
from fedbucket.reports.render.serving import page_server
from fedbucket.reports.runs.lookup import read_recorded_run
from tests.support.reports.recorded_runs import command_output
from tests.support.studies.parties import write_table
from tests.support.ui import chromium

pytestmark = pytest.mark.lengthy
browser = chromium.browser
show = chromium.show
DENIAL = re.compile("not measured|no (common )?test set")


@pytest.mark.slow
def test_the_page_waits_for_the_baselines_and_ends_on_the_report(show, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for site in ("north", "south"):
        write_table(tmp_path / f"{site}.csv", seed=site, rows=300)
    command_output("new", "study", "--from", "north.csv", "south.csv", "--target", "readmitted", "--rounds", 2)
    settings = tmp_path / "study/federation.toml"
    pages = []

    def open_page_and_fail(*_):
        """Stand for baselines that take long, and whose process then ends."""
        page = show(f"http://127.0.0.1:{server.server_port}/")
        pages.append(page)
        assert "the results are being computed" in page.inner_text(".ending")
        assert "baselines follow" in page.inner_text("header")
        assert not DENIAL.search(page.inner_text("main"))
        assert not page.locator("a[download]").count()
        assert "has no result to export" in command_output("export", "study", "--to", "docx", status=1)
        raise RunStopped("interrupted")

    with page_server(lambda: read_recorded_run("runs/study"), pause=1) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        try:
            with monkeypatch.context() as patch, pytest.raises(RunStopped, match="interrupted"):  # noqa: PT012
                patch.setattr(results, "compare", open_page_and_fail)
                run_federation(settings)
            (page,) = pages
            page.get_by_text("Not finished: interrupted after").first.wait_for()
            assert not DENIAL.search(page.inner_text("main"))

            run_federation(settings)
            page.locator("a[download$='.docx']").wait_for()
            report = show((tmp_path / "runs/study/report.html").as_uri())
            assert page.inner_text("main") == report.inner_text("main")
        finally:
            server.shutdown()


def test_a_running_fit_is_not_called_unconverged(show, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for site in ("north", "south"):
        rows = [f"{row % 29},{'yes' if (row + len(site)) * 7 % 40 < row % 29 else 'no'}" for row in range(300)]
        (tmp_path / f"{site}.csv").write_text("\n".join(["days,readmitted", *rows, f"{ord(site[0]) % 29},no"]))
    command_output("new", "study", "--from", "north.csv", "south.csv", "--model", "glm", "--no-privacy", "--rounds", 1)
    run_federation(tmp_path / "study/federation.toml")
    ended = read_recorded_run("study")
    assert "has not converged" in show(write_page(tmp_path, ended.summary, ended.rounds)).inner_text("main")
    running = ended.summary | {"finished": None, "warning": None}
    assert "has not converged" not in show(write_page(tmp_path, running, ended.rounds)).inner_text("main")


def write_page(folder, summary, rounds):
    (folder / "page.html").write_text(render(summary, rounds), encoding="utf-8")
    return (folder / "page.html").as_uri()
