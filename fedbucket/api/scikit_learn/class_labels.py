"""Translate between a classifier's labels and the levels of its study's target."""

import re
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.tables.formats.normalising import level_key
from fedbucket.tables.rows.level_labels import BOOLEAN_BY_SPELLING
from fedbucket.tables.schema.levels import find_event


def name_event(y: NDArray[Any]) -> str:
    """Return "=LEVEL" for the event of two classes: by their names, or else the last, as in scikit-learn."""
    levels = np.unique(y).tolist()
    return f"={find_event(levels) or levels[1]}" if len(levels) == 2 else ""


def name_classes(classes: NDArray[Any]) -> list[str]:
    """Return the category name under which each class label is written to the study's table.

    Normally that is the label's text. If the table reader would take some labels as missing, or merge them as it does
    "yes" and "true", the names are "class 0", "class 1" and so on.
    """
    texts = [str(label) for label in classes]
    keys = {level_key(text) for text in texts} - {""}  # a label that is read as missing has the empty key
    stay_distinct = len(keys) == len(texts)
    plain_label = r"[\w -]+"  # letters, digits, underscores, spaces and hyphens
    is_plain = stay_distinct and all(re.fullmatch(plain_label, text) for text in texts)
    looks_boolean = "yes" in keys or "true" in keys or keys.issubset(BOOLEAN_BY_SPELLING)
    # Spellings of a Boolean are never merged in a column with only two levels.
    may_have_synonyms = len(texts) != 2 and looks_boolean
    if is_plain and not may_have_synonyms:
        return texts
    return [f"class {index}" for index in range(len(texts))]


def parse_labels(levels: Sequence[str]) -> list[Any]:
    if all(re.fullmatch(r"0|-?[1-9]\d*", level) for level in levels):
        return [int(level) for level in levels]
    if {level.lower() for level in levels} == {"false", "true"}:
        return [level.lower() == "true" for level in levels]
    return list(levels)
