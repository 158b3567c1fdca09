"""Print a page in Chromium, and compare the figures in its tables with those on the paper."""

import re
import shutil
import subprocess
from collections import Counter
from typing import Any

import pytest

_FIGURE = re.compile(r"\d(?:[\d.,]*\d)?")
# The text of every table cell that a screen shows.
_CELLS = """() => [...document.querySelectorAll("td")]
  .filter(cell => cell.checkVisibility() && !cell.querySelector("svg") && !cell.closest("#rounds"))
  .map(cell => cell.innerText).join(" ")"""
_TEXT_WIDTH = 688  # pixels between the margins of an A4 sheet


def assert_printed_whole(page: Any, at_least: int) -> str:
    """Assert that the PDF has each of the tables' figures, of which there are `at_least`, and return its text."""
    if shutil.which("pdftotext") is None:
        pytest.skip("pdftotext is not installed: apt-get install poppler-utils")
    shown = Counter(_FIGURE.findall(page.evaluate(_CELLS)))
    assert shown.total() >= at_least
    pdf = page.pdf(prefer_css_page_size=True)
    paper = subprocess.run(["pdftotext", "-raw", "-", "-"], input=pdf, capture_output=True, check=True).stdout.decode()
    assert shown - Counter(_FIGURE.findall(paper)) == Counter()

    # Chromium shrinks a page that is a little too wide, and other browsers cut it off.
    page.emulate_media(media="print")
    page.set_viewport_size({"width": _TEXT_WIDTH, "height": 800})
    assert page.evaluate("document.documentElement.scrollWidth") <= _TEXT_WIDTH
    return paper
