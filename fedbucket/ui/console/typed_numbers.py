"""Read the numbers that people type into the console's forms, with a decimal point or a decimal comma.

The forms have text fields for numbers, because a browser drops from a number field the mark that its language lacks.
"""

import math
import re

from flask import request

from fedbucket.protocol.errors import RequestError

_NUMBER = re.compile(r"[+-]?(\d+[.,]?\d*|[.,]\d+)(e[+-]?\d+)?", re.ASCII | re.IGNORECASE)
_THOUSANDS = re.compile(r"[+-]?[1-9]\d{0,2}(?P<mark>[.,])\d{3}", re.ASCII)  # such as 1,105
_LIST_SEPARATOR = re.compile(r",?[\s;]+|,$")
_ONE_NUMBER_OR_TWO = re.compile(r"[1-9]\d*,\d+", re.ASCII)  # such as 12,24
_WHOLE_NUMBERS = re.compile(r"[1-9]\d*(,[1-9]\d*){2,}", re.ASCII)  # such as 12,24,36


def parse_number(field: str, text: str) -> float:
    """Return a typed number; raises RequestError, which names `field`, unless the text can mean only one number."""
    text = text.strip().replace("\N{MINUS SIGN}", "-")
    if not _NUMBER.fullmatch(text):
        raise RequestError(field, f"expected a number such as 2.5 or 2,5, without thousands separators, got {text!r}")
    doubtful = _THOUSANDS.fullmatch(text)
    if doubtful and (doubtful["mark"] == "," or not _is_english_browser()):
        whole = text.replace(doubtful["mark"], "")
        raise RequestError(field, f"{text} can be read in two ways: type {whole}, or {text}0 for the fraction")
    number = float(text.replace(",", "."))
    if not math.isfinite(number):
        raise RequestError(field, f"{text} is too large")
    return number


def parse_positive(field: str, text: str) -> float:
    """Return a typed number above 0; raises RequestError."""
    number = parse_number(field, text)
    if number <= 0:
        raise RequestError(field, f"expected a number above 0, got {text!r}")
    return number


def parse_count(field: str, text: str) -> int:
    """Return a typed whole number above 0; raises RequestError."""
    number = parse_positive(field, text)
    if not number.is_integer():
        raise RequestError(field, f"expected a whole number, got {text!r}")
    return int(number)


def parse_numbers(field: str, text: str) -> list[float]:
    """Return a typed list, such as "12, 24, 36" or "0,5; 1,5"; raises RequestError."""
    if _ONE_NUMBER_OR_TWO.fullmatch(text):
        as_two = text.replace(",", ", ")
        as_one = text.replace(",", ".")
        raise RequestError(field, f"{text} can be read in two ways: type {as_two} for two numbers, or {as_one} for one")
    entries = text.split(",") if _WHOLE_NUMBERS.fullmatch(text) else _LIST_SEPARATOR.split(text)
    return [parse_number(field, entry) for entry in entries if entry]


def is_fraction(text: str) -> bool:
    """Return whether a text is a number with a decimal mark."""
    return _NUMBER.fullmatch(text) is not None and ("," in text or "." in text)


def format_number(number: float) -> str:
    """Return the text from which `parse_number` reads exactly this number, in any browser."""
    text = repr(float(number)).removesuffix(".0")
    return f"{text}0" if _THOUSANDS.fullmatch(text) else text


def _is_english_browser() -> bool:
    """Return whether the browser's language is English, in which a point never separates thousands."""
    language = request.accept_languages.best or "en"
    return language.lower().startswith("en")
