"""Tell from a survey whether an SPSS or Stata column with value labels holds numbers, or the points of a scale."""

import math
from collections.abc import Mapping

from fedbucket.protocol.notices import Notice
from fedbucket.tables.detect.survey import Survey
from fedbucket.tables.formats.normalising import parse_number
from fedbucket.tables.rows.labelled_numbers import may_be_answer, states_amount
from fedbucket.wording import join_first_few

_MAX_LISTED = 8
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


def warn_of_emptied_labels(survey: Survey) -> dict[str, Notice]:
    """Return a warning for each column of numbers whose labelled cells become empty when the table is divided."""
    notices = {}
    for name, codes in survey.label_codes.items():
        has_plain_numbers = not survey.present(name).keys() <= codes.keys()
        emptied = [f"{codes[label]} = {label!r}" for label, code in read_number_labels(codes).items() if not code]
        if emptied and has_plain_numbers and holds_labelled_numbers(survey, name):
            sentence = f"{name!r} has {join_first_few(emptied, _MAX_LISTED)}, which the sites' files leave empty."
            remedy = "If it is an answer, write its number without a label."
            notices[name] = Notice("doubtful-column", sentence, remedy=remedy)
    return notices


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
