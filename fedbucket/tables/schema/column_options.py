"""Match column names in the options of `fedbucket new` with the files' headers, ignoring case and punctuation."""

from collections.abc import Collection

from fedbucket.tables.formats.normalising import match_name

_AFTER_NAME = "=<>!≤≥≠: "  # the characters that can follow a column's name in an option


def match_leading_name(text: str, names: Collection[str]) -> str:
    """Return an option such as `AGE >= 18` or `Sex=f` with the header's spelling of its column."""
    possible_ends = [index for index in range(1, len(text)) if text[index] in _AFTER_NAME]
    possible_ends.append(len(text))
    for end in reversed(possible_ends):  # the longest name first, because a name may contain these characters
        written = text[:end].rstrip()
        name = match_name(written, names)
        if name in names:
            return name + text[len(written) :]
    return text


def match_term(text: str, names: Collection[str]) -> str:
    """Respell a model term with the headers' column names. A term is COLUMN, log(COLUMN), or TERM:TERM."""
    name = match_name(text, names)
    if name in names:
        return name
    if ":" in text:
        return ":".join(match_term(part, names) for part in text.split(":", 1))
    if text.startswith("log(") and text.endswith(")"):
        column = text.removeprefix("log(").removesuffix(")")
        return f"log({match_name(column, names)})"
    return text


def split_level(text: str, names: Collection[str]) -> tuple[str, str | None]:
    """Split COLUMN=LEVEL. The level is None if there is no "=", or if the whole text is a column's name."""
    name, equals, level = text.partition("=")
    if equals and text not in names:
        return (name, level)
    return (text, None)
