"""Find the level that a text names, by its code or by its label in `level_labels`. No other cell is consulted."""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import cached_property, lru_cache
from typing import Self

from fedbucket.protocol.settings import Category, FileFormat
from fedbucket.tables.formats.normalising import code_key, level_key, parse_number, tidy_label, tidy_text
from fedbucket.tables.formats.value_labels import may_mean_no_answer
from fedbucket.tables.rows.labelled_numbers import read_stated_amount, states_amount

BOOLEAN_BY_SPELLING = {
    **dict.fromkeys(("true", "t", "yes", "y", "1"), True),
    **dict.fromkeys(("false", "f", "no", "n", "0"), False),
}


@lru_cache(256)
def index_levels(levels: tuple[str, ...], exact_codes: bool = False) -> tuple[dict[str, int], dict[str, int]]:
    """Return two maps to a level's index: from its exact text, and from its normalised key.

    If the levels are Boolean, such as yes and no, the second map also has spellings such as "t", "y" and "1".
    """
    index_by_text = {tidy_text(level): index for index, level in enumerate(levels)}
    index_by_key = {}
    # Iterate in reverse, so that the first of several levels with the same key wins.
    for level, index in reversed(index_by_text.items()):
        key = code_key(level) if exact_codes else level_key(level)
        resembles_missing = level != "" and key == ""  # a level such as "NA" must not match empty cells
        if not resembles_missing:
            index_by_key[key] = index
    non_empty = {key: index for key, index in index_by_key.items() if key}
    is_boolean = non_empty.keys() in ({"true", "false"}, {"yes", "no"}, {"0", "1"})
    if is_boolean:
        index_by_truth = {BOOLEAN_BY_SPELLING[key]: index for key, index in non_empty.items()}
        index_by_key |= {text: index_by_truth[truth] for text, truth in BOOLEAN_BY_SPELLING.items()}
    return index_by_text, index_by_key


class LevelIndex:
    """The index of each level of a category. A level without a label is its own label."""

    def __init__(self, levels: Sequence[str], labels: Mapping[str, str], exact_codes: bool = False) -> None:
        self.levels = tuple(levels)
        self.labels = {level: labels[level] for level in self.levels if level in labels}
        self.key_of = code_key if exact_codes else level_key
        self._exact_codes = exact_codes
        self._by_text, self._by_key = index_levels(self.levels, exact_codes)

    @classmethod
    def of(cls, column: Category) -> Self:
        return cls(column.levels, column.level_labels, column.exact_codes)

    def find_code(self, text: str) -> int | None:
        """Return the level with this code. The exact text is tried first, because "a" and "A" may be two levels."""
        return self._by_text.get(tidy_text(text), self._by_key.get(self.key_of(text)))

    def find_label(self, text: str) -> int | None:
        """Return the level with this label; None also if several have it."""
        if not self.labels:
            return self.find_code(text)
        by_text, by_key = self._label_indices
        for spelling in (tidy_text(text), tidy_label(text)):  # a dictionary's long labels are shortened
            index = None if spelling is None else by_text.get(spelling, by_key.get(self.key_of(spelling)))
            if index is not None:
                return index
        return None

    def find(self, text: str) -> int | None:
        """Return the level with this code or this label. If a label equals another code, only codes count."""
        by_code = self.find_code(text)
        if not self.labels or self.clash is not None or self._is_code(text):
            return by_code
        by_label = self.find_label(text)
        return by_code if by_label is None else by_label  # with 0 = "yes", that word must not be read as 1

    @cached_property
    def clash(self) -> str | None:
        """A label that is also the code of another level, as with 1 = "0" and 2 = "1"."""
        for level, label in self.labels.items():
            if self._is_code(label) and self.find_code(label) != self.find_code(level):
                return label
        return None

    def _is_code(self, text: str) -> bool:
        """Return whether a text is a code itself, and not only another spelling of true or false."""
        index = self.find_code(text)
        return index is not None and self.key_of(self.levels[index]) == self.key_of(text)

    @cached_property
    def _label_indices(self) -> tuple[dict[str, int], dict[str, int]]:
        meanings = tuple(tidy_text(self.labels.get(level, level)) for level in self.levels)
        by_text, by_key = index_levels(meanings, self._exact_codes)
        times_by_text = Counter(meanings)
        times_by_key = Counter(self.key_of(meaning) for meaning in meanings if self.key_of(meaning) or not meaning)
        unique_texts = {text: index for text, index in by_text.items() if times_by_text[text] == 1}
        unique_keys = {}
        for key, index in by_key.items():
            is_digit_for_word = key.isdigit() and key not in times_by_key  # the code 1 need not mean "yes"
            if times_by_key[self.key_of(meanings[index])] == 1 and not is_digit_for_word:
                unique_keys[key] = index
        return unique_texts, unique_keys


class LevelReader:
    """Matches one cell with an agreed level, after applying the site's `levels` and the missing-value codes.

    A value label's code counts only if the site declares `fixed_codes`, or if the cell `is_scored` by a finished model.
    """

    def __init__(self, name: str, column: Category, declared: FileFormat, *, is_scored: bool = False) -> None:
        self.index = LevelIndex.of(column)
        self._renamed = declared.column(name).levels or {}
        self._writing = declared.find_writing(name)
        self._reads_label_codes = declared.fixed_codes or is_scored
        self._reads_amounts = declared.reads_by_label
        key_of = self.index.key_of
        self._own_missing = set(map(key_of, (*declared.missing, *declared.column(name).missing))) - {""}
        self._missing = self._own_missing | set(map(key_of, column.missing_codes)) - {""}
        self._renamed_by_key = {key_of(text): level for text, level in self._renamed.items()}

    def read(self, text: str, code: str | None) -> tuple[int | None, str]:
        """Return a cell's level, and its text after any replacement. `code` is given if the text is a value label."""
        key = self.index.key_of(text)
        # The exact text is tried before its normalised key, because "a" and "A" may be different levels.
        renamed = self._renamed.get(text, self._renamed_by_key.get(key))
        if renamed is not None:
            return self.index.find_code(renamed), renamed
        level = self._find(text, is_value_label=code is not None)
        is_missing_code = key in self._missing
        if code is not None and self._reads_label_codes:
            is_missing_code = self._is_missing_label(code, text, is_listed=level is not None)
            is_scored_filler = self._reads_amounts and not any(map(str.isalnum, text))
            if level is None and (is_scored_filler or states_amount(parse_number(code), text)):
                level = self.index.find_code(code)
        if code is not None and level is None and self._reads_amounts:
            level = self._find_amount(text)
        if is_missing_code:  # it becomes an empty cell
            return self.index.find_code(""), ""
        return level, text

    def _find(self, text: str, is_value_label: bool) -> int | None:
        if is_value_label or self._writing == "labels":
            return self.index.find_label(text)
        if self._writing == "codes":
            return self.index.find_code(text)
        return self.index.find(text)

    def _find_amount(self, label: str) -> int | None:
        """Return the level that equals a label's amount, unless the study gives that level another meaning."""
        amount = read_stated_amount(label)
        level = None if math.isnan(amount) else self.index.find_code(f"{amount:.15g}")
        if level is None:
            return None
        code = self.index.levels[level]
        if code in self.index.labels:
            return level if states_amount(amount, self.index.labels[code]) else None
        return level if parse_number(code) == amount else None  # 1 is no spelling of "yes" here

    def _is_missing_label(self, code: str, label: str, is_listed: bool) -> bool:
        """Return whether a labelled cell is missing. The study's codes need not be those of the file."""
        key_of = self.index.key_of
        if key_of(label) in self._missing or key_of(code) in self._own_missing:
            return True
        return not is_listed and key_of(code) in self._missing and may_mean_no_answer(label)
