"""Invisible and direction-changing characters, which can make one name look like another."""

import sys
import unicodedata

import pytest

from fedbucket.protocol.visible import escape_invisible, is_visible


@pytest.mark.parametrize(
    "character",
    [
        *("\x00", "\x1b", "\x7f", "\x85", "\u00ad", "\u061c", "\u200b", "\u200f", "\u202e", "\u2066", "\u3164"),
        *("\ufe0f", "\ufeff"),
    ],
    ids=lambda character: f"{ord(character):x}",
)
def test_invisible_character_is_escaped(character: str) -> None:
    assert not is_visible(f"a{character}b")
    assert escape_invisible(f"a{character}b") == f"a\\u{ord(character):04x}b"


def test_a_character_above_ffff_is_escaped_with_eight_digits() -> None:
    assert not is_visible("a\U000e0041b")
    assert escape_invisible("a\U000e0041b") == r"a\U000e0041b"


def test_all_bidirectional_controls_are_detected() -> None:
    characters = map(chr, range(sys.maxunicode + 1))
    control_classes = {"LRE", "RLE", "LRO", "RLO", "PDF", "LRI", "RLI", "FSI", "PDI"}
    controls = [char for char in characters if unicodedata.bidirectional(char) in control_classes]
    undetected = [char for char in controls if is_visible(char)]
    assert not undetected


def test_letters_of_any_language_stay_as_they_are() -> None:
    for text in ("accuracy", "précision", "точность", "精度", "דיוק", "a line\n\tand another", "ε = 4; Δ·z ≤ 1 – “so”"):
        assert is_visible(text)
        assert escape_invisible(text) == text
