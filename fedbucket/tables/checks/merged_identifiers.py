"""Find identifiers that are written differently, but read as one person. This never runs in a round.

One empty cell can make an export write every 17 as 17.00, so the reader ignores trailing zeros unless the site declares
`exact_codes`. That also merges the patients 1.1 and 1.10. They then share one weight, so removing one changes the
other's contribution, and ε holds for neither.
"""

from collections.abc import Iterator
from pathlib import Path

from fedbucket.tables.detect.file_section import column_heading
from fedbucket.tables.formats.normalising import exact_identifier_key, level_key
from fedbucket.tables.formats.raw import thousands_mark
from fedbucket.tables.formats.sources import RawBlock, declaration_of, read_raw
from fedbucket.tables.formats.spellings import plain_spelling, unpadded_spelling
from fedbucket.wording import join_first_few

_MAX_CANDIDATES = 100_000  # bounds the memory if every identifier is padded


class MergedIdentifiers:
    """Searches a person column. The file is read again only if the reader shortens some identifier."""

    def __init__(self, source: str | Path, column: str) -> None:
        self._source = source
        self._column = column
        self._declared = declaration_of(source)
        self._shortened_keys: set[str] = set()

    def add(self, block: RawBlock) -> None:
        """Examine the next rows."""
        if self._declared.has_exact_identifiers(self._column) or len(self._shortened_keys) >= _MAX_CANDIDATES:
            return
        self._shortened_keys.update(key for key, exact, _ in self._list_keys(block, with_plain=False) if key != exact)

    def describe(self) -> str | None:
        """Name the identifiers of the first merged person, with the remedy; None if all stay apart."""
        if not self._shortened_keys:
            return None
        spellings: dict[str, dict[str, str]] = {}  # by the reader's key, then by the exact key
        for block in read_raw(self._source, [self._column], skipped=[]):
            for key, exact, text in self._list_keys(block, with_plain=True):
                if key in self._shortened_keys:
                    spellings.setdefault(key, {})[exact] = text.strip()
        merged = [sorted(texts.values()) for texts in spellings.values() if len(texts) > 1]
        if not merged:
            return None
        others = f", one of {len(merged):,} such groups" if len(merged) > 1 else ""
        return (
            f"{self._source}: {self._column!r} has {join_first_few([repr(text) for text in merged[0]])}, which are "
            f"read as one person{others}. If they are one person, write them alike. Otherwise, put a letter before "
            f"every identifier or, for a new study at a site with a client.toml, declare `exact_codes = true` in "
            f"{column_heading(self._column)}"
        )

    def _list_keys(self, block: RawBlock, *, with_plain: bool) -> Iterator[tuple[str, str, str]]:
        """Yield the reader's key, the exact key and the text of each distinct identifier.

        Args:
            with_plain: include those of only letters and digits, which the reader never shortens.
        """
        thousands = thousands_mark(self._declared, self._column, block.separator)
        texts, _ = block.columns[self._column].distinct()
        for text in texts:
            if with_plain or not text.isalnum():
                exact = exact_identifier_key(plain_spelling(text)).casefold()  # a1 and A1 are one person's spellings
                yield level_key(unpadded_spelling(text, thousands)), exact, text
