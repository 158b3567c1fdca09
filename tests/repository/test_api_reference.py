"""The API reference is current, and the docstrings behind it name only what exists."""

import builtins
import inspect
import re

import pytest

import fedbucket
from fedbucket.protocol import errors
from tests.api_reference import ENTRIES, PAGE, list_items, render_page, split_docstring

CALLS = {name: getattr(fedbucket, name) for name, *_ in ENTRIES}
CALLS |= {f"{name}.{member}": getattr(CALLS[name], member) for name, *members in ENTRIES for member in members}


def list_documented(value, section):
    _, sections = split_docstring(value)
    return {name for names, _ in list_items(sections.get(section, "")) for name in names}


def test_the_page_is_current():
    assert PAGE.read_text(encoding="utf-8") == render_page(), "run: python -m tests.api_reference"


def test_every_public_name_is_documented():
    assert set(fedbucket.__all__) <= CALLS.keys()


@pytest.mark.parametrize("name", [name for name, value in CALLS.items() if list_documented(value, "Args")])
def test_documented_arguments_exist(name):
    assert list_documented(CALLS[name], "Args") <= inspect.signature(CALLS[name]).parameters.keys()


def test_every_error_that_the_page_names_can_be_imported():
    words = set(re.findall(r"\b[A-Z]\w+", render_page()))
    named = {word for word in words if inspect.isclass(getattr(errors, word, None))}
    named |= {error for value in CALLS.values() for error in list_documented(value, "Raises")}
    assert {name for name in named if name not in CALLS and not hasattr(builtins, name)} == set()
