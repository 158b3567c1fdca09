"""A data dictionary in the one form that every reader returns. An *entry* describes one column."""

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal

from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import Table
from fedbucket.protocol.settings.fields import LARGEST
from fedbucket.tables.formats.normalising import level_key, parse_number, tidy_label, tidy_text
from fedbucket.tables.rows.labelled_numbers import mentions_amount
from fedbucket.wording import join_first_few

Kind = Literal["number", "category", "date", "text", "identifier"]

FREE_TEXT = "is text without a list of levels"
IDENTIFIER = "is marked as an identifier"
_MAX_LISTED = 8


@dataclass(frozen=True)
class Entry:
    """One column of a data dictionary.

    Attributes:
        levels: a category's values as the data spell them, in the dictionary's order.
        level_labels: what the levels mean, for those that are codes; or the labels of some of a number's values.
        minimum, maximum: the limits beyond which a number is impossible. They say nothing about typical values.
        missing_codes: the values that stand for a missing one.
        missing_labels: the labels of those that were levels.
        assumed_missing: the missing codes that the dictionary does not declare as such, each with its label.
        assumed_ends: the lowest and the highest code, with their labels, if a category is read as a number.
        non_scores: the levels of a category that are no points of the scale that its dictionary gives limits for.
        reason: why a study leaves the column out; None if it can be an input.
        doubt: what the dictionary leaves unclear, with the remedy. The column is then left out, with a warning.
    """

    name: str
    kind: Kind
    label: str | None = None
    unit: str | None = None
    levels: tuple[str, ...] = ()
    level_labels: Mapping[str, str] = field(default_factory=dict)
    is_ordered: bool = False
    minimum: float | None = None
    maximum: float | None = None
    is_integer: bool = False
    is_required: bool = False
    missing_codes: tuple[str, ...] = ()
    date_format: str | None = None
    reason: str | None = None
    doubt: str | None = None
    missing_labels: tuple[str, ...] = ()
    assumed_missing: Mapping[str, str] = field(default_factory=dict, compare=False)
    assumed_ends: Mapping[str, str] = field(default_factory=dict, compare=False)
    non_scores: tuple[str, ...] = field(default=(), compare=False)

    @property
    def missing_texts(self) -> list[str]:
        """The missing codes and their labels. Markers that every reader knows are left out.

        A number needs only the labels that a private study would otherwise read as an amount, such as "Never".
        """
        texts = list(self.missing_codes)
        if self.missing_labels:
            taken = set(map(level_key, (*self.levels, *self.level_labels.values())))
            words = [label for label in self.missing_labels if math.isnan(parse_number(label))]
            if self.kind != "category":
                words = list(filter(mentions_amount, words))
            texts += [label for label in words if level_key(label) not in taken]
        return [text for text in dict.fromkeys(texts) if level_key(text)]

    def find_level(self, text: str) -> str | None:
        """Return the level that `text` names, by its code or else by its label; None if there is none."""
        if text in self.levels:
            return text
        key = level_key(text)
        by_code = [level for level in self.levels if level_key(level) == key]
        by_label = [level for level, label in self.level_labels.items() if level_key(label) == key]
        matches = by_code or by_label
        return matches[0] if len(matches) == 1 else None

    def describe_level(self, level: str) -> str:
        """Return a level in quotes, followed by its label if it has one."""
        if level in self.level_labels:
            return f"{level!r} ({self.level_labels[level]})"
        return repr(level)

    def assume_missing(self, codes: Collection[str]) -> "Entry":
        """Return the entry without these levels, and record those that its dictionary does not declare as missing."""
        assumed = {code: self.level_labels.get(code, "") for code in codes if code not in self.missing_codes}
        if not assumed:
            return self.without_levels(codes)
        return replace(self.without_levels(codes), assumed_missing={**self.assumed_missing, **assumed})

    def without_levels(self, codes: Collection[str]) -> "Entry":
        """Return the entry in which these codes stand for a missing value, and are no levels."""
        has_tidy_labels = self.kind != "category" or tuple(self.level_labels) in ((), self.levels)
        if not codes and has_tidy_labels:
            return self
        dropped = set(codes)
        levels = tuple(level for level in self.levels if level not in dropped)
        labelled = levels if self.kind == "category" else [code for code in self.level_labels if code not in dropped]
        labels = {level: self.level_labels[level] for level in labelled if level in self.level_labels}
        dropped_labels = [self.level_labels[code] for code in codes if self.level_labels.get(code)]
        missing_labels = tuple(filter(None, map(tidy_label, [*self.missing_labels, *dropped_labels])))
        missing_codes = tuple(dict.fromkeys([*self.missing_codes, *codes]))
        return replace(
            self, levels=levels, level_labels=labels, missing_codes=missing_codes, missing_labels=missing_labels
        )


@dataclass(frozen=True)
class Dictionary:
    """The columns of a table.

    Attributes:
        source: the dictionary's name in messages.
        person: the column that the dictionary says identifies a person.
        earlier: the schema, if the dictionary is an invitation or a study's settings.
        examples: each member's declared size, if the dictionary combines those of a consortium's members.
        table: the name under which those members offer the table; None for their default tables.
        notices: what its reader should know.
        has_codes: False for a member's dictionary whose labels and missing codes are unknown.
    """

    source: str
    entries: Mapping[str, Entry]
    person: str | None = None
    earlier: Table | None = None
    examples: Mapping[str, int | None] = field(default_factory=dict)
    table: str | None = None
    notices: tuple[Notice, ...] = ()
    has_codes: bool = True

    @property
    def names(self) -> list[str]:
        return list(self.entries)

    @property
    def usable(self) -> dict[str, Entry]:
        """The entries that can be inputs."""
        return {name: entry for name, entry in self.entries.items() if entry.reason is None}

    def with_entry(self, entry: Entry) -> "Dictionary":
        return replace(self, entries={**self.entries, entry.name: entry})

    def leave_out(self, names: Collection[str], reason: str) -> "Dictionary":
        """Return the dictionary in which these columns are left out. One that already is keeps its reason."""
        changed = {name: replace(entry, reason=reason) for name, entry in self.usable.items() if name in names}
        return replace(self, entries={**self.entries, **changed})


def build_dictionary(source: str, entries: Sequence[Entry], person: str | None = None) -> Dictionary:
    """Return the dictionary of a file's entries, with their texts tidied; raises TaskError."""
    tidy_entries = [_tidy_entry(source, entry) for entry in entries]
    if not tidy_entries:
        raise TaskError(f"{source}: expected one entry for each column of the data, got none")
    for name, occurrences in Counter(entry.name for entry in tidy_entries).items():
        if occurrences > 1:
            raise TaskError(f"{source}: expected each column once, got {name!r} {occurrences} times: keep one entry")
    label_counts = Counter(entry.label for entry in tidy_entries)
    by_name = {}
    for entry in tidy_entries:
        is_ambiguous = label_counts[entry.label] > 1  # results could not tell two columns with one label apart
        by_name[entry.name] = replace(entry, label=None) if is_ambiguous else entry
    return Dictionary(source, by_name, person=tidy_text(person) if person else None, notices=_warn_of_doubts(entries))


def _warn_of_doubts(entries: Sequence[Entry]) -> tuple[Notice, ...]:
    names_by_doubt = defaultdict(list)
    for entry in entries:
        if entry.doubt and entry.kind != "identifier":
            names_by_doubt[entry.doubt].append(repr(entry.name))
    return tuple(
        Notice("doubtful-column", f"Left out: {join_first_few(names, _MAX_LISTED)}.", f"Such a column {doubt}.")
        for doubt, names in names_by_doubt.items()
    )


def _tidy_entry(source: str, entry: Entry) -> Entry:
    name = tidy_text(entry.name)
    if not name:
        raise TaskError(f"{source}: expected a name for each column, got an empty one")
    _check_limits(f"{source}: {name!r}", entry.minimum, entry.maximum)
    labels = {tidy_text(level): tidy_label(label) for level, label in entry.level_labels.items()}
    entry = replace(
        entry,
        name=name,
        label=tidy_label(entry.label),
        unit=tidy_label(entry.unit) if entry.kind == "number" else None,
        levels=_tidy_codes(entry.levels),
        level_labels={level: label for level, label in labels.items() if label and label != level},
        missing_codes=(),
    ).without_levels(_tidy_codes(entry.missing_codes))
    if entry.kind == "identifier":
        return replace(entry, reason=entry.reason or IDENTIFIER)
    if entry.doubt:
        return replace(entry, reason=entry.doubt)
    if entry.kind == "text":
        return replace(entry, reason=entry.reason or FREE_TEXT)
    if entry.kind == "category" and len(entry.levels) < 2:
        return replace(
            entry,
            reason=entry.reason
            or "is a category with fewer than two listed levels: list them, in a codebook under the heading levels",
        )
    return entry


def _tidy_codes(codes: Iterable[str]) -> tuple[str, ...]:
    return tuple(code for code in dict.fromkeys(map(tidy_text, codes)) if code)


def _check_limits(where: str, minimum: float | None, maximum: float | None) -> None:
    for limit in (minimum, maximum):
        if limit is not None and not (math.isfinite(limit) and abs(limit) <= LARGEST):
            raise TaskError(f"{where}: expected limits within ±{LARGEST:g}, got {limit:g}: leave that one out")
    if minimum is not None and maximum is not None and minimum > maximum:
        raise TaskError(f"{where}: expected the lower limit first, got {minimum:g} and then {maximum:g}")
