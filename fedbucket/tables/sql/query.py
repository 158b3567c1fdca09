"""Read the SQL file with which a site exports its table in `fedbucket extract`.

The query goes to the database as it is written. It has no parameters, so no study's settings can influence it.
"""

import re
from dataclasses import dataclass
from pathlib import Path

import webencodings

from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import FedbucketError

_LINE_COMMENT = r"--[^\n]*"  # -- like this
_BLOCK_COMMENT = r"/\*.*?\*/"  # /* like this */
_COMMENT = f"{_LINE_COMMENT}|{_BLOCK_COMMENT}"
_IN_SINGLE_QUOTES = r"'[^']*'"
_IN_DOUBLE_QUOTES = r'"[^"]*"'
_IN_BACKTICKS = r"`[^`]*`"
_IN_BRACKETS = r"\[[^\]]*\]"
_QUOTED_NAME = r'"(?P<name>(?:[^"]|"")*)"'  # within the name, "" is an escaped quote

_COMMENT_OR_QUOTED = re.compile(f"{_COMMENT}|{_IN_SINGLE_QUOTES}|{_IN_DOUBLE_QUOTES}|{_IN_BACKTICKS}", re.DOTALL)
# Captures a name in double quotes. Comments and other quoted texts match too, so that quotes inside them are skipped.
_SQLITE_QUOTED = re.compile(f"{_COMMENT}|{_IN_SINGLE_QUOTES}|{_IN_BACKTICKS}|{_IN_BRACKETS}|{_QUOTED_NAME}", re.DOTALL)
_PARENTHESES = re.compile(r"\([^()]*\)")
_LIMIT_KEYWORD = r"\b(limit|offset|top|fetch\s+(?:first|next))\b"
# `find_row_limit` first replaces strings and expressions in parentheses by "#", so TOP (10) is matched as TOP #.
_LIMIT_SIZE = r"(?:\d|#|rows?\b)"
_ROW_LIMIT = re.compile(rf"{_LIMIT_KEYWORD}\s*{_LIMIT_SIZE}", re.IGNORECASE)  # such as LIMIT 5 or FETCH FIRST ROW
_SAMPLE_KEYWORD = r"\b(tablesample|using\s+sample)\b"
_SAMPLE_SIZE = r"[\s\d.%(]*(?:percent[\s(]*)?"  # such as " 10% (" or " 10 PERCENT (", or only spaces
# Matches a sampling clause, unless its method is BERNOULLI, which may follow the size: USING SAMPLE 10% (bernoulli).
_SAMPLE = re.compile(f"{_SAMPLE_KEYWORD}(?!{_SAMPLE_SIZE}bernoulli)", re.IGNORECASE)


@dataclass(frozen=True)
class Query:
    """One SQL statement, with Unix line endings."""

    text: str

    @property
    def sha256(self) -> str:
        """The digest that an approval records. The file's encoding and line endings do not change it."""
        return sha256(self.text.encode())

    def find_row_limit(self) -> str | None:
        """Return the keyword by which the query limits or samples its rows, such as "LIMIT", or None.

        In such a query, one row's presence can decide whether another row is exported, whereas differential privacy
        assumes that it cannot. A limit counts only in the outermost query, and a sample counts anywhere. A Bernoulli
        sample does not count, because it draws each row independently.
        """
        code = _COMMENT_OR_QUOTED.sub(_blank_out, self.text)
        sample = _SAMPLE.search(code)
        outer = re.sub(r"^[\s(]+", "", code)  # leading parentheses enclose the query itself, not a subquery
        while _PARENTHESES.search(outer):  # replace subqueries and arguments by "#", from the inside out
            outer = _PARENTHESES.sub(" # ", outer)
        match = _ROW_LIMIT.search(outer) or sample
        return match[1].upper() if match else None

    def quote_with_backticks(self) -> str:
        """Return the text with backticks in place of double quotes.

        SQLite silently reads an unknown name in double quotes as a string. In backticks, such a name is an error.
        """
        return _SQLITE_QUOTED.sub(_requote, self.text)


def _blank_out(match: re.Match[str]) -> str:
    """Return "#" for a string, as in LIMIT '10', and a space for a comment or a quoted name."""
    return " # " if match[0].startswith("'") else " "


def _requote(match: re.Match[str]) -> str:
    if match["name"] is None:  # a comment, or text in other quotes
        return match[0]
    name = match["name"].replace('""', '"').replace("`", "``")
    return f"`{name}`"


def read_query(path: Path) -> Query:
    """Return the query in a file of UTF-8, or of UTF-16 with a byte order mark; raises FedbucketError."""
    data = path.read_bytes()
    try:
        text, _ = webencodings.decode(data, "utf-8", errors="strict")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise FedbucketError(f"{path}, line {line}: expected SQL in UTF-8: save the file in that encoding") from None
    if "\0" in text:
        raise FedbucketError(f"{path}: expected SQL in UTF-8, got a NUL character: save the file in that encoding")
    text = re.sub(r"\r\n?", "\n", text).strip().rstrip(";").rstrip()
    if not _COMMENT_OR_QUOTED.sub("", text).strip():
        raise FedbucketError(f"{path}: expected one SELECT statement, got none")
    return Query(text)
