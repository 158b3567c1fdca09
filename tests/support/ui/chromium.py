"""Fixtures that open pages in Chromium."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from benchmarks.report.page import CHROMIUM
from tests.support.patience import WAIT_TIMEOUT

PHONE = 360  # screen widths in pixels
LAPTOP = 1440
Open = Callable[..., Any]


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    playwright = pytest.importorskip("playwright.sync_api", reason="playwright is not installed")
    if CHROMIUM is None:
        pytest.skip("Chromium is not installed")
    with playwright.sync_playwright() as driver, driver.chromium.launch(executable_path=CHROMIUM) as browser:
        yield browser


@pytest.fixture
def show(browser: Any) -> Iterator[Open]:
    """A function that opens a URL. The test fails if anything is logged to the browser's console."""
    messages: list[str] = []

    def show(address: str, width: int = LAPTOP, scheme: str = "light") -> Any:
        page = browser.new_page(viewport={"width": width, "height": 800}, color_scheme=scheme)
        page.set_default_timeout(1000 * WAIT_TIMEOUT)  # in milliseconds
        page.on("console", lambda message: messages.append(message.text))
        page.on("pageerror", lambda error: messages.append(str(error)))
        page.goto(address)
        return page

    yield show
    for context in browser.contexts:
        context.close()
    assert messages == []


def open_all(page: Any) -> None:
    page.evaluate("for (const each of document.querySelectorAll('details')) each.open = true")
