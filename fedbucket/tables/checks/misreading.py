"""Find dates and codes that the reader would take for other values.

The reader's rules are fixed, because a started study must read the same rows in every round. So these cases are
reported before a table is used.
"""

from collections.abc import Collection, Iterator

from fedbucket.protocol.settings import Category, Date, FileFormat, Table
from fedbucket.tables.detect.file_section import column_heading, toml_value
from fedbucket.tables.formats.normalising import follows_format, level_key, list_literal_codes
from fedbucket.tables.rows.level_labels import index_levels


def list_unsupported_dates(table: Table, declared: FileFormat) -> Iterator[str]:
    """Yield a problem for each date column whose format the reader cannot follow. No row is read."""
    for name, column in table.columns.items():
        in_file = declared.column(name)
        if not isinstance(column, Date) or in_file.accept:
            continue
        date_format = in_file.date_format or declared.date_format or column.format
        if date_format and not follows_format(date_format):
            yield (
                f"{name!r} would be misread, because the format {toml_value(date_format)} is not supported: export its "
                f'dates like 2026-12-31, and declare `date_format = "%Y-%m-%d"` in {column_heading(name)}'
            )


def describe_merged_code(column: Category, texts: Collection[str], thousands: str = ",") -> str | None:
    """Describe a text that is not a level, but is read as one because it looks like the same number, if any."""
    if column.exact_codes:
        return None
    index_by_text, index_by_key = index_levels(column.levels)
    for code in list_literal_codes(texts, thousands):
        index = index_by_key.get(level_key(code))
        if index is not None and code not in index_by_text:
            return f"has {code!r}, which is read as the level {column.levels[index]!r}"
    return None
