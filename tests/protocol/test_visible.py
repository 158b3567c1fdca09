"""Names that look like others, and are not."""

import unicodedata

import pytest

from fedbucket.protocol.visible import is_visible, visible


@pytest.mark.parametrize(
    "character",
    [
        *("\x00", "\x1b", "\x7f", "\x85", "\u00ad", "\u061c", "\u200b", "\u200f", "\u202e", "\u2066", "\u3164"),
        *("\ufe0f", "\ufeff", "\U000e0041"),
    ],
    ids=lambda character: f"{ord(character):x}",
)
def test_what_nobody_sees_is_written_by_its_number(character: str) -> None:
    assert not is_visible(f"a{character}b")
    assert visible(f"a{character}b") == f"a\\u{ord(character):04x}b"


def test_everything_that_directs_text_is_found() -> None:
    every = map(chr, range(0x110000))
    directing = {"LRE", "RLE", "LRO", "RLO", "PDF", "LRI", "RLI", "FSI", "PDI"}
    assert not [each for each in every if unicodedata.bidirectional(each) in directing and is_visible(each)]


def test_letters_of_any_language_stay_as_they_are() -> None:
    for text in ("accuracy", "précision", "точность", "精度", "דיוק", "a line\n\tand another", "ε = 4; Δ·z ≤ 1 – “so”"):
        assert is_visible(text)
        assert visible(text) == text
