"""Limits on a settings file. They are checked before parsing, whose cost grows with the square of a name's depth."""

import re

from fedbucket.protocol.errors import SettingsError

MAX_CHARACTERS = 4_000_000
MAX_ITEMS = 200_000  # names and values; a column of a table takes about ten
MAX_DEPTH = 32  # parts of a dotted name, and levels of brackets

# No pattern fails once it has started, so the scan is linear even if a string is never closed.
_TOKEN = re.compile(
    r"(?P<comment>#[^\n]*+)"
    r'|(?P<item>"{3}(?>[^"\\]|\\.|"(?!""))*+"{0,5}'
    r"|'{3}(?>[^']|'(?!''))*+'{0,5}"
    r'|"(?>[^"\\\n]|\\.)*+"?'
    r"|'[^'\n]*+'?"
    r"|[\w+:-]++)"
    r"|(?P<dot>\.)|(?P<open>[\[{])|(?P<close>[\]}])|(?P<end>[=,\n]++)",
    re.DOTALL,
)


def check_limits(text: str, source: str, max_characters: int = MAX_CHARACTERS, max_items: int = MAX_ITEMS) -> None:
    """Raise SettingsError if a TOML text is too large, or nested too deep."""
    if len(text) > max_characters:
        raise _make_error(source, f"too large: expected at most {max_characters:,} characters")
    items = 0
    dots = 0
    name_parts = 1
    brackets = 0
    for token in _TOKEN.finditer(text):
        match token.lastgroup:
            case "item":
                items += 1
            case "dot":
                dots += 1
                name_parts += 1
            case "open":
                items += 1
                brackets += 1
            case "close":
                brackets -= 1
            case "end":
                name_parts = 1
        if items > max_items or dots > MAX_ITEMS:  # each part of a dotted name takes a kilobyte
            limit = f"{max_items:,} names and values" if items > max_items else f"{MAX_ITEMS:,} dots outside strings"
            raise _make_error(source, f"too large: expected at most {limit}")
        if name_parts > MAX_DEPTH or brackets > MAX_DEPTH:
            line = text.count("\n", 0, token.start()) + 1
            raise _make_error(source, f"nested too deep: expected at most {MAX_DEPTH} levels (line {line})")


def _make_error(source: str, problem: str) -> SettingsError:
    return SettingsError(source, [f"{problem}. Check that this is the right file"])
