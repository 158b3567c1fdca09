"""Find identifiers that are written differently, but read as one person. This never runs in a round.

One empty cell can make an export write every 17 as 17.00, so the reader ignores trailing zeros unless the site declares
`exact_codes`. It also ignores letter case. That merges the patients 1.1 and 1.10, or aB and Ab. They then share one
weight, so removing one changes the other's contribution, and ε holds for neither.
"""

from collections.abc import Iterable, Iterator
from pathlib import Path

from fedbucket.tables.detect.file_section import column_heading
from fedbucket.tables.formats.normalising import exact_identifier_key, level_key
from fedbucket.tables.formats.raw import thousands_mark
from fedbucket.tables.formats.sources import RawBlock, declaration_of, read_raw
from fedbucket.tables.formats.spellings import plain_spelling, unpadded_spelling
from fedbucket.wording import join_first_few

_MAX_CANDIDATES = 100_000  # bounds the memory if every identifier is padded


class MergedIdentifiers:
    """Searches a person column. The file is read again only if two identifiers could have one key."""

    def __init__(self, source: str | Path, column: str) -> None:
        self._source = source
        self._column = column
        self._declared = declaration_of(source)
        self._shortened_keys: set[str] = set()
        self._lower_case_keys: set[str] = set()  # of two spellings that differ in case, one has a lower-case letter
        self._has_upper_case = False

    def add(self, block: RawBlock) -> None:
        """Examine the next rows."""
        if self._declared.has_exact_identifiers(self._column):
            return
        texts, _ = block.columns[self._column].distinct()
        self._has_upper_case |= any(text != text.lower() for text in texts)
        if len(self._lower_case_keys) < _MAX_CANDIDATES:
            lower_case = [text for text in texts if text != text.upper()]
            self._lower_case_keys.update(key for key, _, _ in self._list_keys(block, lower_case))
        if len(self._shortened_keys) < _MAX_CANDIDATES:
            marked = [text for text in texts if not text.isalnum()]  # the reader never shortens the others
            self._shortened_keys.update(
                key for key, exact, _ in self._list_keys(block, marked) if key != exact.casefold()
            )

    def describe(self) -> str | None:
        """Name the identifiers of the first merged person, with the remedy; None if all stay apart."""
        candidates = self._shortened_keys | (self._lower_case_keys if self._has_upper_case else set())
        if not candidates:
            return None
        spellings: dict[str, dict[str, str]] = {}  # by the reader's key, then by the exact key
        for block in read_raw(self._source, [self._column], skipped=[]):
            texts, _ = block.columns[self._column].distinct()
            for key, exact, text in self._list_keys(block, texts):
                if key in candidates:
                    spellings.setdefault(key, {})[exact] = text.strip()
        merged = [sorted(texts.values()) for texts in spellings.values() if len(texts) > 1]
        if not merged:
            return None
        others = f", one of {len(merged):,} such groups" if len(merged) > 1 else ""
        return (
            f"{self._source}: {self._column!r} has {join_first_few([repr(text) for text in merged[0]])}, which are "
            f"read as one person{others}. If they are one person, write them alike. Otherwise, give them identifiers "
            "that differ by more than zeros or letter case or, for a new study at a site with a client.toml, declare "
            f"`exact_codes = true` in {column_heading(self._column)}"
        )

    def _list_keys(self, block: RawBlock, texts: Iterable[str]) -> Iterator[tuple[str, str, str]]:
        """Yield the reader's key, the exact key and the text of some of a block's identifiers."""
        thousands = thousands_mark(self._declared, self._column, block.separator)
        for text in texts:
            yield level_key(unpadded_spelling(text, thousands)), exact_identifier_key(plain_spelling(text)), text
