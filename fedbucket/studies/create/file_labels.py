"""Settle the value labels and stray texts in the numeric columns of `fedbucket new --from`, and name each guess.

A private study reads a labelled cell by its label alone. The draft therefore lists each label whose number the label
itself does not state.
"""

import math
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import Category, Date, FileFormat, Numeric, Table
from fedbucket.tables.checks.checking import Checked
from fedbucket.tables.detect.counting import list_frequent, pool_counts
from fedbucket.tables.formats.normalising import fold_text, level_key, parse_number, tidy_label, tidy_text
from fedbucket.tables.formats.value_labels import may_mean_no_answer
from fedbucket.tables.rows.labelled_numbers import counts_as_code, mentions_amount, states_amount
from fedbucket.tables.rows.number_labels import NumberLabelReader
from fedbucket.tables.rows.top_codes import is_top_code
from fedbucket.tables.schema.lost_codes import LabelsByColumn, name_counted_codes, name_lost_codes, refuse_lost_amounts
from fedbucket.tables.schema.non_answers import means_no_value
from fedbucket.tables.schema.proposal import SchemaProposal
from fedbucket.tables.schema.sites import Sites
from fedbucket.tables.schema.value_counts import MIN_PERSONS, count_numbers
from fedbucket.wording import join_first_few, series

_MAX_LISTED = 8
_BAND = re.compile(r"\d+ ?(?:-|to) ?\d+")
_IN_FILE = "in the file, or empty its cells"
_ANSWER_REMEDY = "If one is an answer, write its number without a label, or draft from a codebook with limits."


class _SortedLabels(NamedTuple):
    """The labels of one numeric column, each by its code.

    Attributes:
        listed: those that keep their code only if the study lists them.
        lost: those that count as missing.
    """

    listed: dict[str, str]
    lost: dict[str, str]


def settle_labels(proposal: SchemaProposal, sites: Sites, uncoded: LabelsByColumn, is_private: bool) -> SchemaProposal:
    """Return the proposal with the labels that its numbers need; raises TaskError if an amount would be lost.

    Args:
        uncoded: the labelled codes that got no number when one table was divided into the sites.
    """
    table = proposal.table
    columns = dict(table.columns)
    lost = {name: _select_lost(uncoded[name], sites, name, columns[name]) for name in uncoded if name in columns}
    refuse_lost_amounts("the table", lost, _IN_FILE)
    counted = {}
    for name, column in table.columns.items():
        if not isinstance(column, Numeric) or name not in sites.names or not sites.list_labels(name):
            continue
        labels = _sort_labels(sites, name, column, is_private)
        has_own_numbers = sites.has_unlabelled_cells(name)  # otherwise, the codes may only number the labels
        if has_own_numbers:
            refuse_lost_amounts(join_first_few(sites.labels), {name: labels.lost}, _IN_FILE)
        rows_by_text = pool_counts(sites.values(name))
        public = [label for label in labels.lost.values() if has_own_numbers or rows_by_text[label] >= MIN_PERSONS]
        missing_codes = dict.fromkeys(filter(None, [*column.missing_codes, *map(tidy_label, public)]))
        columns[name] = column.model_copy(update={"level_labels": labels.listed, "missing_codes": tuple(missing_codes)})
        lost[name] = {code: label for code, label in labels.lost.items() if label in public}
        counted[name] = {
            code: label for code, label in labels.listed.items() if not states_amount(parse_number(code), label)
        }
    remedy = "If one is no answer, move its label from `level_labels` to `missing_codes` in federation.toml."
    notices = (*proposal.notices, *name_lost_codes(lost, _ANSWER_REMEDY), *name_counted_codes(counted, remedy))
    return replace(proposal, table=_change_columns(table, columns), notices=notices)


def _select_lost(
    labels: Mapping[str, str], sites: Sites, name: str, column: Numeric | Category | Date
) -> dict[str, str]:
    """Return the labels of a divided table that count as missing. A category keeps those that are still written."""
    written = set().union(*sites.values(name)) if isinstance(column, Category) else set()
    return {code: label for code, label in labels.items() if label not in written}


def settle_outcome(proposal: SchemaProposal, sites: Sites) -> SchemaProposal:
    """Declare the value labels such as "Refused" that are no classes of the outcome as its missing codes."""
    table = proposal.table
    if not table.classes or table.outcome not in sites.names:
        return proposal
    outcome = table.columns[table.target]
    known_keys = set(map(level_key, (*table.classes, *outcome.missing_codes, "")))
    labels = [tidy_text(label) for label in sites.list_label_texts(table.target) if means_no_value(label)]
    dropped = [label for label in labels if level_key(label) not in known_keys]
    if not dropped:
        return proposal
    outcome = outcome.model_copy(update={"missing_codes": (*outcome.missing_codes, *dropped)})
    table = _change_columns(table, {table.target: outcome})
    sentence = f"Rows with {series(list(map(repr, dropped)))} as {table.target!r} count as missing, and are left out."
    return replace(proposal, table=table, notices=(*proposal.notices, Notice("proposed-target", sentence)))


def _change_columns(table: Table, changed: Mapping[str, Numeric | Category | Date]) -> Table:
    """Return the table with these columns, unless it has those of a finished model."""
    has_fitted_columns = table.validation is not None and table.validation.column is None
    return table if has_fitted_columns else table.model_copy(update={"columns": {**table.columns, **changed}})


def _sort_labels(sites: Sites, name: str, column: Numeric, is_private: bool) -> _SortedLabels:
    reader = NumberLabelReader(name, column, FileFormat())
    labels = _SortedLabels(listed={}, lost={})
    for code, label in sites.list_labels(name):
        number = parse_number(code)
        by_label = reader.read(label)
        tidy = tidy_label(label)
        if counts_as_code(number, label, column.plausible or column.range):
            if by_label != number and tidy:
                labels.listed.setdefault(f"{number:.15g}", tidy)
            continue
        is_plain_number = not math.isnan(parse_number(label))
        is_read_by_label = is_private and not math.isnan(by_label) and not sites.has_unlabelled_cells(name)
        if not is_plain_number and not is_read_by_label:
            labels.lost[code] = label
    return labels


def name_lost_texts(table: Table, sites: Sites, checked: Sequence[Checked]) -> Iterator[Notice]:
    """Name the texts among numbers that enough rows share; raises TaskError if one would lose an amount."""
    yield from _name_top_codes(table, sites)
    parts = []
    for name, column in table.columns.items():
        if not isinstance(column, Numeric) or name not in sites.names:
            continue
        rows_by_text = sum((Counter(site.strays.get(name, {})) for site in checked), _count_nones(sites, name))
        frequent = [text for text, rows in rows_by_text.most_common() if rows >= MIN_PERSONS]
        _refuse_lost_bands(name, frequent, sites)
        texts = [repr(text) for text in frequent if not may_mean_no_answer(text)]
        if texts:
            parts.append(f"{name!r} has {join_first_few(texts, _MAX_LISTED)}")
    if parts:
        sentence = f"These texts among numbers count as missing: {'; '.join(parts)}."
        remedy = (
            "If one is an answer, write it as a number in the files, or give it one with `level_labels` in "
            "federation.toml."
        )
        yield Notice("doubtful-column", sentence, remedy=remedy)


def _refuse_lost_bands(name: str, lost_texts: Sequence[str], sites: Sites) -> None:
    """Raise TaskError if a text such as "90-99" would count as missing. Only the extreme rows are written so."""
    with_digits = [text for text in lost_texts if re.search(r"\d", text) and text not in sites.list_label_texts(name)]
    bands = [repr(text) for text in with_digits if mentions_amount(text) or _BAND.fullmatch(fold_text(text))]
    if bands:
        raise TaskError(
            f"{join_first_few(sites.labels)}: expected numbers in {name!r}, got {join_first_few(bands, _MAX_LISTED)}, "
            "which would count as missing and bias the results: write each as a number in the column's unit, or "
            "leave the column out"
        )


def _name_top_codes(table: Table, sites: Sites) -> Iterator[Notice]:
    parts = []
    for name, column in table.columns.items():
        if not isinstance(column, Numeric) or name not in sites.names:
            continue
        frequent = list_frequent(sites.values(name), MIN_PERSONS)
        top_codes = sorted(filter(is_top_code, frequent.difference(sites.list_label_texts(name))))
        if top_codes:
            parts.append(f"{name!r} has {join_first_few(list(map(repr, top_codes)), _MAX_LISTED)}")
    if parts:
        yield Notice("data-remark", f"These texts count as the limit that they state: {'; '.join(parts)}.")


def _count_nones(sites: Sites, name: str) -> Counter[str]:
    """Count the cells "None" of a column that starts at 1. They usually mark a missing value, but may be its 0."""
    labels = sites.list_label_texts(name)
    nones = Counter[str]()
    for texts in sites.list_missing_texts(name):
        nones.update({text: rows for text, rows in texts.items() if fold_text(text) == "none" and text not in labels})
    if not nones:
        return nones
    numbers = set().union(*count_numbers(sites, name))
    return nones if min(numbers, default=0) == 1 else Counter()


def note_fixed_codes(fillers: Mapping[str, Sequence[str]]) -> Iterator[Notice]:
    """Say why the client.toml of some sites declares `fixed_codes`. `fillers` has each site's columns with fillers."""
    clients = [client for client, names in fillers.items() if names]
    if not clients:
        return
    names = dict.fromkeys(repr(name) for names in fillers.values() for name in names)
    yield Notice(
        "doubtful-column",
        f"In {series(list(names))}, the labels do not tell all points of the scale apart, so their codes are read.",
        f"The client.toml of {join_first_few(clients)} therefore declares `fixed_codes = true`, as members must too.",
        "Remove that line if any codes in a file number the values that occur: ε does not cover such codes.",
    )
