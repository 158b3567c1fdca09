"""The report page in a browser: on phones and laptops, light and dark, without a mouse, and during a run."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from threading import Thread
from typing import Any

import pytest

from benchmarks.report.page import measure
from fedbucket.reports.content.recorded import Recorded
from fedbucket.reports.render.page import render
from fedbucket.reports.render.serving import page_server
from tests.support.patience import WAIT_TIMEOUT
from tests.support.reports.report_runs import masked, private, regression
from tests.support.ui import chromium
from tests.support.ui.chromium import LAPTOP, PHONE, Open, open_all

pytestmark = pytest.mark.lengthy  # whichever test runs first starts the browser


# Fixtures. `show` opens an address in the browser.
browser = chromium.browser
show = chromium.show


def write_page(run: tuple[Any, Any], folder: Path) -> str:
    """Write the page of a run, and return its address."""
    page = folder / "report.html"
    page.write_text(render(*run))
    return page.as_uri()


@pytest.mark.sampled
@pytest.mark.parametrize("scheme", ["light", "dark"])
@pytest.mark.parametrize("width", [PHONE, LAPTOP])
@pytest.mark.parametrize("run", [private, masked])
def test_axe_finds_no_accessibility_violation(
    run: Callable[[], Any], width: int, scheme: str, show: Open, tmp_path: Path
) -> None:
    from axe_playwright_python.sync_playwright import Axe

    page = show(write_page(run(), tmp_path), width, scheme)
    open_all(page)
    audit = Axe().run(page)
    assert not audit.response["violations"], audit.generate_report()


@pytest.mark.parametrize("run", [private, masked, regression])
def test_page_never_overflows_horizontally(run: Callable[[], Any], show: Open, tmp_path: Path) -> None:
    page = show(write_page(run(), tmp_path))
    open_all(page)
    for width in range(PHONE, LAPTOP + 1, 120):
        page.set_viewport_size({"width": width, "height": 800})
        assert page.evaluate("document.documentElement.scrollWidth") <= width


def test_keyboard_reaches_all_controls_with_visible_focus(show: Open, tmp_path: Path) -> None:
    page = show(write_page(private(), tmp_path), PHONE)
    # Tab through the whole page. Mark each element that gets the focus, and open each closed section.
    page.keyboard.press("Tab")
    while page.evaluate("document.activeElement !== document.body"):
        assert page.evaluate("getComputedStyle(document.activeElement).outline").endswith("solid 2px")
        page.evaluate("document.activeElement.reached = true")
        if page.evaluate("document.activeElement.matches('details:not([open]) > summary')"):
            page.keyboard.press("Enter")
        page.keyboard.press("Tab")
    # The controls are the headings of collapsible sections, and the regions that scroll horizontally.
    controls = """[...document.querySelectorAll("*")].filter(element => element.matches("summary")
        || getComputedStyle(element).overflowX === "auto" && element.scrollWidth > element.clientWidth)"""
    reached = page.evaluate(f"{controls}.map(element => element.reached)")
    assert len(reached) > 4
    assert all(reached)


@contextmanager
def serve_page(read_run: Callable[[], Recorded]) -> Iterator[str]:
    with page_server(read_run, pause=1) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/"
        finally:
            server.shutdown()


def test_live_page_updates_and_keeps_open_sections(show: Open) -> None:
    summary, rounds = private()
    # The page first shows 20 rounds of a running study. Its next refresh gets the finished study.
    snapshots = [Recorded(summary | {"finished": None}, rounds[:20], {}), Recorded(summary, rounds, {})]
    with serve_page(lambda: snapshots.pop(0)) as address:
        page = show(address)
        page.locator("#protocol > summary").click()
        page.locator("#rounds summary").focus()
        page.keyboard.press("Enter")
        page.get_by_text("Finished: all 40 rounds").wait_for()
        assert page.locator(".rounds tbody tr:visible").count() == 40
        assert page.evaluate("document.activeElement.textContent") == "Every round"


def test_live_chart_shows_the_first_rounds(show: Open) -> None:
    summary, rounds = private()
    accuracies = [0.35, 0.6, 0.8, 0.81, 0.812, 0.813]
    scored = [line | {"metrics": {"accuracy": value}} for line, value in zip(rounds, accuracies, strict=False)]
    running = Recorded(summary | {"finished": None, "metrics": {}, "gains": {}}, scored, {})
    with serve_page(lambda: running) as address:
        page = show(address)
        plot = page.locator("#by-round svg.clip").first
        height = float(plot.get_attribute("height"))
        dots = [float(dot.get_attribute("cy")) for dot in plot.locator(".dot").all()]
        page.close()
    assert len(dots) == len(accuracies)
    assert all(0 <= y <= height for y in dots)


def test_live_page_alerts_when_the_server_stops(browser: Any) -> None:
    summary, rounds = private()
    page = browser.new_page()  # not `show`, because this page logs connection errors to its console
    with serve_page(lambda: Recorded(summary | {"finished": None}, rounds, {})) as address:
        page.goto(address)
    page.get_by_role("alert").wait_for(timeout=1000 * WAIT_TIMEOUT)


@pytest.mark.slow
def test_page_benchmark_measures_a_full_page(browser: Any, tmp_path: Path) -> None:
    measurement = measure(browser, clients=3, rounds=2)
    assert measurement["clients"] == 3
    assert measurement["rounds"] == 2
    assert len(measurement["ms"]) == 5  # the benchmark loads the page five times
    assert measurement["bytes"] > 15_000
    assert measurement["median_ms"] > 0
