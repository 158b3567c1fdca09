"""Find a study's columns in a header of their labels, as REDCap's export of labels has one."""

import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Protocol

from fedbucket.protocol.settings import Table
from fedbucket.tables.formats.normalising import fold_text, tidy_label
from fedbucket.tables.formats.sources import Source, locate_columns, read_names


class Labelled(Protocol):
    """A study's column, or a dictionary's entry."""

    @property
    def label(self) -> str | None: ...


def declare_labelled_names(source: Source, table: Table) -> Source:
    """Return the source with the headings of a study's columns, as `declare_headings` finds them."""
    return declare_headings(source, table.columns, table.read_columns)


def declare_headings(source: Source, described: Mapping[str, Labelled], names: Sequence[str]) -> Source:
    """Return the source with the `name` of each absent column whose label is exactly one of the other headings.

    Args:
        names: the `described` columns, and any others whose headings are taken.
    """
    if not any(column.label for column in described.values()):
        return source
    header = read_names(source)
    positions = locate_columns(header, names, source.declared)
    taken = {position for matches in positions.values() for position in matches}
    headings_by_key = defaultdict(list)
    for position, heading in enumerate(header):
        if position not in taken:
            headings_by_key[_list_words(heading)].append(heading)

    columns = dict(source.declared.columns)
    for name, column in described.items():
        in_file = source.declared.column(name)
        if positions[name] or in_file.name or not column.label:
            continue
        unit = getattr(column, "unit", None) or ""
        keys = {_list_words(f"{column.label} {ending}") for ending in ("", unit, f"in {unit}")}
        headings = [heading for key in keys for heading in headings_by_key.pop(key, ())]
        if len(headings) == 1:
            columns[name] = in_file.model_copy(update={"name": headings[0]})
    return Source.of(source, source.declared.model_copy(update={"columns": columns}))


def _list_words(heading: str) -> tuple[str, ...]:
    """Return a heading's words and signs of comparison. A checkbox is headed "Drugs (choice=Aspirin)"."""
    label = tidy_label(heading.replace("(choice=", "")) or ""
    return tuple(re.findall(r"\w+|[<>≤≥+%]", fold_text(label)))
