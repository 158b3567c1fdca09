"""Name the labelled codes that a draft reads by a guess, in one message for all columns."""

import math
from collections import defaultdict
from collections.abc import Iterator, Mapping

from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.notices import Notice
from fedbucket.tables.formats.normalising import parse_number
from fedbucket.tables.formats.value_labels import may_mean_no_answer
from fedbucket.tables.rows.labelled_numbers import mentions_amount
from fedbucket.wording import join_first_few, series

LabelsByColumn = Mapping[str, Mapping[str, str]]
"""For each column, some codes with their labels. A code without a label has the empty one."""

IN_CODEBOOK = "in the codebook, under the heading missing codes"
WIDEN_LIMITS = "If one is a point of its scale, give limits around it, and list the points between."
_MAX_CODES = 8
_MAX_CODINGS = 20


def describe_codes(labels: LabelsByColumn) -> str:
    """Return a text such as "'a' and 'b' have 8 = 'N.S.'; 'c' has 9". It names every column."""
    names_by_coding = defaultdict(list)
    for name, by_code in labels.items():
        pairs = [f"{code} = {label!r}" if label else code for code, label in by_code.items()]
        if pairs:
            names_by_coding[join_first_few(pairs, _MAX_CODES)].append(repr(name))
    groups = list(names_by_coding.items())
    parts = [_describe_group(names, coding) for coding, names in groups[:_MAX_CODINGS]]
    other_names = [name for _, names in groups[_MAX_CODINGS:] for name in names]
    if other_names:
        parts.append(_describe_group(other_names, "such codes too"))
    return "; ".join(parts)


def _describe_group(names: list[str], coding: str) -> str:
    return f"{series(names)} {'has' if len(names) == 1 else 'have'} {coding}"


def select_amounts(labels: LabelsByColumn) -> dict[str, dict[str, str]]:
    """Return the codes whose label states an amount, as 88 = "None" does."""
    amounts = {}
    for name, by_code in labels.items():
        stated = {code: label for code, label in by_code.items() if mentions_amount(label)}
        if stated:
            amounts[name] = stated
    return amounts


def explain_lost_amounts(declaration: str) -> str:
    """Return both remedies for such a code. `declaration` says where to declare it as missing."""
    return (
        "If it is an amount, replace the code by that number, in the files and in their codebook. If it is no value, "
        f'as "Never" is for an age, declare the code as missing {declaration}'
    )


def refuse_lost_amounts(source: str, lost: LabelsByColumn, declaration: str) -> None:
    """Raise TaskError if a code that a draft would make missing has a label that states an amount."""
    amounts = select_amounts(lost)
    if amounts:
        raise TaskError(
            f"{source}: a code would count as missing, although its label states an amount: {describe_codes(amounts)}. "
            f"{explain_lost_amounts(declaration)}"
        )


def refuse_renumbered_amounts(source: str, labels: LabelsByColumn) -> None:
    """Raise TaskError if a number's code is labelled with another number, as 1 = "0" is. Either may be meant."""
    renumbered = {}
    for name, by_code in labels.items():
        numbers = {code: parse_number(label) for code, label in by_code.items()}
        codes = [code for code, number in numbers.items() if not math.isnan(number) and number != parse_number(code)]
        renumbered[name] = {code: by_code[code] for code in codes}
    if any(renumbered.values()):
        raise TaskError(
            f"{source}: a code and its label are different numbers: {describe_codes(renumbered)}. If the labels are "
            "the values, replace the list of codes by their limits. An SPSS or Stata file is then read by its labels, "
            "and any other file must contain them. If the codes are the values, remove those labels from the codebook "
            "and from the files"
        )


def name_lost_codes(lost: LabelsByColumn, remedy: str, note_remedy: str = "") -> Iterator[Notice]:
    """Name the codes that a draft makes missing. It is only a note if every label says that there is no answer."""
    labels = [label for by_code in lost.values() for label in by_code.values()]
    if not labels:
        return
    sentence = f"These codes count as missing: {describe_codes(lost)}."
    if all(map(may_mean_no_answer, labels)):
        yield Notice("proposed-setting", sentence, remedy=note_remedy)
    else:
        yield Notice("doubtful-column", sentence, remedy=remedy)


def name_counted_codes(counted: LabelsByColumn, remedy: str) -> Iterator[Notice]:
    """Name the labelled codes that a draft reads as numbers, although their labels state no amount."""
    if any(counted.values()):
        sentence = f"These codes count as numbers, although their labels state no amount: {describe_codes(counted)}."
        yield Notice("doubtful-column", sentence, remedy=remedy)


def name_scale_ends(ends: LabelsByColumn) -> Iterator[Notice]:
    """Name the ends of each score. A code for no answer can adjoin a scale, as 0 = "IAP" does beside 1 to 5."""
    if any(ends.values()):
        remedy = f"If an end is no answer, declare it as missing {IN_CODEBOOK}."
        yield Notice(
            "proposed-setting", f"These codes end a scale, and count as scores: {describe_codes(ends)}.", remedy=remedy
        )
