"""Tell from a survey whether an SPSS or Stata column with value labels holds numbers, or the points of a scale."""

import math
from collections.abc import Collection, Mapping, Sequence

from fedbucket.tables.detect.survey import Survey
from fedbucket.tables.formats.normalising import level_key, parse_number
from fedbucket.tables.rows.labelled_numbers import may_be_answer, states_amount
from fedbucket.tables.schema.non_answers import means_no_value

_MAX_SCALE_POINTS = 11  # as from 0 to 10


def read_number_labels(label_codes: Mapping[str, str]) -> dict[str, str]:
    """Return the code of each label that states an amount, and "" for each that looks like a missing answer."""
    readings = {}
    for label, code in label_codes.items():
        if not math.isnan(parse_number(label)):  # the reader takes the label's own number
            continue
        if states_amount(parse_number(code), label):
            readings[label] = code
        elif not may_be_answer(parse_number(code), label):
            readings[label] = ""
    return readings


def holds_labelled_numbers(survey: Survey, name: str) -> bool:
    """Return whether a column has only numbers, apart from labels of amounts and of missing answers."""
    numbers, others = _split_texts(survey, name)
    return bool(numbers) and name in survey.label_codes and not others


def list_labels_without_number(survey: Survey) -> dict[str, dict[str, str]]:
    """Return, by partly labelled column, the codes and labels that get no number when the table is divided.

    The sites' files have no codes. Such a cell becomes empty there, or keeps its label as a text.
    """
    labels = {}
    for name, codes in survey.label_codes.items():
        if not survey.is_partly_labelled(name):
            continue
        numbers = read_number_labels(codes)
        texts = [label for label in codes if math.isnan(parse_number(label))]
        labels[name] = {codes[label]: label for label in texts if not numbers.get(label)}
    return labels


def without_non_answers(classes: Sequence[str], labels: Collection[str]) -> list[str]:
    """Return an outcome's classes without its value `labels` such as "Refused", provided that two remain."""
    keys = {level_key(label) for label in labels if means_no_value(label)}
    answers = [level for level in classes if level_key(level) not in keys]
    return answers if len(answers) >= 2 else list(classes)


def is_labelled_scale(survey: Survey, name: str) -> bool:
    """Return whether a column is a short scale with a label, such as "left", that states no amount."""
    numbers, others = _split_texts(survey, name)
    has_labelled_point = not others.isdisjoint(survey.label_codes.get(name, ()))
    return bool(numbers) and has_labelled_point and len(numbers | others) <= _MAX_SCALE_POINTS


def _split_texts(survey: Survey, name: str) -> tuple[set[str], set[str]]:
    """Return a labelled column's plain numbers, and its texts that `read_number_labels` cannot read either."""
    if name not in survey.label_codes:
        return set(), set()
    texts = survey.present(name).keys() - read_number_labels(survey.label_codes[name])
    numbers = {text for text in texts if not math.isnan(parse_number(text))}
    return numbers, texts - numbers
