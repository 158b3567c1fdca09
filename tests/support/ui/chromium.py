"""Fixtures that open pages in Chromium."""

from __future__ import annotations

import os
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
def german_browser(browser: Any) -> Iterator[Any]:
    """A second browser, whose own interface is German. That language decides how a browser reads a number field."""
    options = {"executable_path": CHROMIUM, "args": ["--lang=de"], "env": os.environ | {"LANGUAGE": "de"}}
    with browser.browser_type.launch(**options) as german:
        page = german.new_page()
        page.set_content("<input required>")
        if "Feld" not in page.locator("input").evaluate("input => input.validationMessage"):
            pytest.skip("Chromium has no German interface: apt-get install chromium-l10n")
        yield german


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
