"""The one parser of the numbers that are typed into the console."""

import pytest
from flask import Flask
from hypothesis import given
from hypothesis import strategies as st

from fedbucket.protocol.errors import RequestError
from fedbucket.ui.console.typed_numbers import format_number, parse_number, parse_numbers


def in_language(language):
    return Flask(__name__).test_request_context(headers={"Accept-Language": language})


@pytest.mark.parametrize("language", ["en-US", "de-DE"])
def test_a_number_is_read_or_refused_but_never_guessed(language):
    numbers = {
        "0,5": 0.5,
        ",5": 0.5,
        "22.5": 22.5,
        "0,105": 0.105,
        "1105,125": 1105.125,
        "-2,5": -2.5,
        "1,5e-3": 0.0015,
    }
    with in_language(language):
        assert {text: parse_number("x", text) for text in numbers} == numbers
        for text in ("1,105", "-12,500", "1.105,5", "1,105.5", "1 105", "1_105", "1,2,3", "nan", "inf", "1e999", ""):
            with pytest.raises(RequestError):
                parse_number("x", text)


def test_a_list_is_read_or_refused_but_never_guessed():
    lists = {"12, 24, 36": [12, 24, 36], "12,24,36": [12, 24, 36], "0,5; 1,5": [0.5, 1.5], "0,5 2": [0.5, 2]}
    with in_language("en-US"):
        assert {text: parse_numbers("x", text) for text in lists} == lists
        for text in ("12,24", "0,5,1", "6, 1,095"):
            with pytest.raises(RequestError):
                parse_numbers("x", text)


@given(st.floats(allow_nan=False, allow_infinity=False) | st.integers(1000, 999_999).map(lambda value: value / 1000))
def test_a_prefilled_number_is_read_back_exactly(number):
    with in_language("de-DE"):
        assert parse_number("x", format_number(number)) == number
