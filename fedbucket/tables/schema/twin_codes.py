"""Name two codes of a category that only an export's formatting tells apart, such as ICD-9's 250 and 250.0."""

from collections.abc import Iterable, Iterator
from pathlib import Path

from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import Category, FederationSettings, FileFormat, Table
from fedbucket.tables.detect.file_section import column_heading
from fedbucket.tables.formats.reading import read_text_blocks
from fedbucket.tables.formats.sources import declaration_of
from fedbucket.tables.formats.spellings import find_padded_twins, find_twins
from fedbucket.tables.rows.respelling import keeps_padding


def find_twin_codes(texts: Iterable[str]) -> tuple[str, str] | None:
    """Return twins among a file's texts, except words such as True and TRUE, which nobody means as two codes."""
    return find_twins(text for text in texts if not text.strip().isalpha())


def describe_twins(name: str, column: Category, texts: Iterable[str], declared: FileFormat) -> str | None:
    """Describe a pair of twins in a site's `texts` of a category, or else in the schema, with the remedy."""
    in_file = find_twin_codes(texts)
    twins = in_file or _find_listed_twins(column)
    if twins is None:
        return None
    listed = {*column.levels, *column.level_labels.values(), *(declared.column(name).levels or ())}
    are_apart = listed.issuperset(twins) and declared.twin_levels
    where = "here" if in_file else "in the study"
    return describe_pair(twins, where, are_apart=are_apart)


def describe_padded_twins(
    name: str, column: Category, texts: Iterable[str], declared: FileFormat, thousands: str
) -> str | None:
    """Describe two codes that the study tells apart, but that a site's file has not declared, with the remedy."""
    if not column.exact_codes or keeps_padding(name, column, declared):
        return None
    twins = find_padded_twins([*column.levels, *texts], thousands)
    if twins is None:
        return None
    short, long = twins
    return (
        f"has {short!r} and {long!r} here or in the study, which are read as one level unless your dictionary lists "
        "both: if this file keeps such codes as text, publish such a dictionary in a consortium. In a local run, "
        f"declare `exact_codes = true` in {column_heading(name)}"
    )


def list_padded_levels(table: Table) -> dict[str, tuple[str, str]]:
    """Return a pair of padded twins, such as 250.1 and 250.10, for each category that lists any."""
    levels = {name: column.levels for name, column in table.columns.items() if isinstance(column, Category)}
    pairs = {name: find_padded_twins(texts) for name, texts in levels.items()}
    return {name: pair for name, pair in pairs.items() if pair}


def list_version_1_twins(source: str | Path, table: Table) -> list[str]:
    """Describe the twins of each category in a table of version 1, whose check takes no survey of the values."""
    categories = {name: column for name, column in table.columns.items() if isinstance(column, Category)}
    texts = {name: dict[str, None]() for name in categories}
    for block in read_text_blocks(Path(source), list(categories)):
        for name, cells in block.items():
            texts[name] |= dict.fromkeys(cells)
    declared = declaration_of(source)
    doubts = {name: describe_twins(name, column, texts[name], declared) for name, column in categories.items()}
    return [f"{name!r} {doubt}" for name, doubt in doubts.items() if doubt]


def describe_pair(twins: tuple[str, str], where: str, *, are_apart: bool) -> str:
    """Return a text that follows a column's name: how its twins are read, and how to recode them."""
    short, long = twins
    reading = "which are read as one level"
    if are_apart:
        reading = "which are read as two levels, although a new export can write one as the other"
    return (
        f"has {short!r} and {long!r} {where}, {reading}: if they differ, put a letter before every code, as in "
        f"{'c' + long!r}, in the files and in the study's levels"
    )


def warn_of_twin_levels(settings: FederationSettings) -> Iterator[Notice]:
    """Yield a warning for each category whose levels or labels include twins."""
    columns = settings.table.columns if settings.table else {}
    for name, column in columns.items():
        twins = _find_listed_twins(column) if isinstance(column, Category) else None
        if twins is None:
            continue
        pair = describe_pair(twins, "in the study", are_apart=not settings.uses_dp)
        yield Notice("doubtful-column", f"{name!r} {pair}. Otherwise, list only one of them.")


def _find_listed_twins(column: Category) -> tuple[str, str] | None:
    return find_twins(column.levels) or find_twins(column.level_labels.values())
