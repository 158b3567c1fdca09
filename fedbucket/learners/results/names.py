"""Display names for columns, category levels and rows, from the labels, units and `table.noun` in the settings."""

from collections import Counter
from dataclasses import dataclass
from functools import cached_property

from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.settings.tables.columns import Category, Column
from fedbucket.wording import series

_PERSON_NOUNS = {
    *("adult", "applicant", "baby", "borrower", "child", "customer", "donor", "employee", "individual", "infant"),
    *("man", "member", "mother", "participant", "patient", "person", "resident", "respondent", "student", "subject"),
    "woman",
}
_MAX_INPUTS = 20  # a sentence names at most this many inputs
_IRREGULAR_PLURALS = {"child": "children", "man": "men", "woman": "women"}


@dataclass(frozen=True)
class Names:
    """The display names of one study's columns and rows.

    Example:
        names = Names(settings)
        names.with_unit("age")  # "Age, years"
        names.nouns  # "patients"
    """

    settings: FederationSettings
    outsiders: tuple[str, ...] = ()

    @property
    def sites(self) -> list[str]:
        """The clients that took part: the roster without the `outsiders`, whom the study started without."""
        return [client for client in self.settings.roster if client not in self.outsiders]

    @property
    def noun(self) -> str:
        """The singular noun for the units that the study counts, such as "patient"."""
        singular, _ = self._noun_forms
        return singular

    @property
    def nouns(self) -> str:
        """The plural of `noun`."""
        _, plural = self._noun_forms
        return plural

    @property
    def _noun_forms(self) -> tuple[str, str]:
        """The singular and plural of `table.noun`, or of a neutral noun if that setting would mislead.

        A study that protects persons counts persons, so "visit" becomes "person". Any other study counts rows, so
        "patient" becomes "row" if the table has a person column: a person can then have several rows.
        """
        table = self.settings.table
        if table is None:
            return "example", "examples"
        singular, _, plural = (table.noun or "row").partition("/")  # the plural is optional, as in "mouse/mice"
        is_person_noun = singular.lower() in _PERSON_NOUNS
        if self.settings.protects_persons and not is_person_noun:
            return "person", "persons"
        has_person_column = table.person is not None
        if is_person_noun and has_person_column and not self.settings.protects_persons:
            return "row", "rows"
        return singular, plural or _pluralize(singular)

    def label(self, name: str) -> str:
        """Return a column's label, or else its name."""
        return getattr(self._column(name), "label", None) or name

    def phrase(self, name: str) -> str:
        """Return a column's label for the middle of a sentence, with its first letter in lower case.

        The case is kept for a column without a label, and for a label that starts with an acronym or looks like a
        proper name, such as "Glasgow Coma Scale" or "Crohn's disease".
        """
        label = self.label(name)
        first_word, *other_words = label.split() or [""]
        is_possessive = first_word.endswith(("'s", "’s"))
        is_second_word_capitalized = bool(other_words) and _is_capitalized(other_words[0])
        is_proper_name = is_possessive or is_second_word_capitalized
        if label == name or is_proper_name or not _is_capitalized(first_word):
            return label
        return label[0].lower() + label[1:]

    def unit(self, name: str) -> str | None:
        """Return a column's unit."""
        return getattr(self._column(name), "unit", None)

    def with_unit(self, name: str) -> str:
        """Return a column's label with its unit: "Age, years"."""
        unit = self.unit(name)
        if unit:
            return f"{self.label(name)}, {unit}"
        return self.label(name)

    def level(self, name: str, level: str) -> str:
        """Return the label of a column's level, or else the level."""
        return self._level_names.get((name, level)) or name_level(level)

    @cached_property
    def _level_names(self) -> dict[tuple[str, str], str]:
        """The labels by column and level. One that could be taken for another level is followed by its code."""
        level_names = {}
        for name, column in self.settings.table.columns.items() if self.settings.table else ():
            if isinstance(column, Category) and column.level_labels:
                times = Counter(column.level_labels.get(level, level) for level in column.levels)
                for level, label in column.level_labels.items():
                    level_names[name, level] = label if times[label] == 1 else f"{label} ({level})"
        return level_names

    def condition(self, name: str, level: str) -> str:
        """Return the phrase for rows that have a level: "smoker = yes"."""
        return f"{self.phrase(name)} = {self.level(name, level)}"

    def list_inputs(self) -> str:
        """Return a table's inputs as a phrase, or their number if they are many."""
        inputs = self.settings.table.inputs if self.settings.table else []
        if len(inputs) <= _MAX_INPUTS:
            return series([self.phrase(name) for name in inputs])
        return f"{len(inputs)} inputs"

    def _column(self, name: str) -> Column | None:
        if self.settings.table:
            return self.settings.table.columns.get(name)
        return None


def name_level(level: str) -> str:
    """Return a level's display name, which is "(empty)" for the empty level."""
    return level or "(empty)"


def _is_capitalized(word: str) -> bool:
    first_letter = word[:1]
    rest = word[1:]
    return first_letter.isupper() and rest.islower()


def _pluralize(noun: str) -> str:
    if noun in _IRREGULAR_PLURALS:
        return _IRREGULAR_PLURALS[noun]
    second_last_letter = noun[-2:-1]
    if noun.endswith("y") and second_last_letter not in "aeiou":
        return f"{noun[:-1]}ies"
    if noun.endswith(("s", "x", "ch", "sh")):
        return f"{noun}es"
    return f"{noun}s"
