"""List the facts about the sites' tables that `fedbucket start` publishes, so that a person can review them first."""

from collections.abc import Iterator

from fedbucket.protocol.settings import Category, Date, FederationSettings, Numeric
from fedbucket.protocol.settings.tables.cohort import describe_criteria
from fedbucket.protocol.visible import escape_invisible
from fedbucket.wording import format_compact


def list_public_facts(settings: FederationSettings) -> list[str]:
    """Return lines on the columns, the inclusion criteria and, last, the sites' sizes.

    The list is empty for a study without a table, or with the older table settings (`table.version` 1).
    """
    if settings.table is None or settings.table.version == 1:
        return []
    return [escape_invisible(line) for line in _describe_facts(settings)]


def _describe_facts(settings: FederationSettings) -> Iterator[str]:
    table = settings.table
    assert table is not None, "only tables have a schema"
    for name, column in table.columns.items():
        role = "target" if name == table.target else "column"
        yield f"{role} {name!r}: {_describe_column(column)}{_describe_codes(column)}{_describe_label_and_unit(column)}"
    if table.typical_sizes:
        typical_sizes = ", ".join(f"{name!r} {format_compact(size)}" for name, size in table.typical_sizes.items())
        yield f"typical sizes, without noise (optional, in [table.typical_sizes]): {typical_sizes}"
    if table.survival is not None:
        times = ", ".join(map(format_compact, table.survival.grid))
        yield f"the time grid of {table.survival.time!r}: {times}"
    encoder = table.encoder
    if encoder is not None:
        size_unit = "pixels" if encoder.reads == "image" else "tokens"
        size = f"{encoder.size} {size_unit}"
        yield f"column {encoder.column!r}: {encoder.reads}s, read at {size} by the encoder {encoder.name!r}"
    if table.person is not None:
        yield f"the name of the person column, {table.person!r}, but none of its values"
    if table.noun is not None:
        yield f"the word for one row: {table.noun!r}"
    if table.include:
        yield f"inclusion criteria: {describe_criteria(table.include)}"
    if table.ignore:
        yield f"the names of the ignored columns: {', '.join(map(repr, table.ignore))}"
    rows_or_persons = "persons" if settings.protects_persons else "rows"
    sizes = ", ".join(f"{entry.id} {entry.examples}" for entry in settings.client)
    yield f"declared {rows_or_persons}: {sizes}"


def _describe_column(column: Numeric | Category | Date) -> str:
    if isinstance(column, Category):
        return f"categories {', '.join(map(repr, column.levels))}"
    text: str = column.kind
    if column.range:
        low, high = column.range
        text += f" from {low} to {high}"
    if column.missing is not None:
        text += ", with missing values"
    if isinstance(column, Numeric):
        text += "".join(f"; {fact}" for fact in _describe_numeric_settings(column))
    return text


def _describe_numeric_settings(column: Numeric) -> Iterator[str]:
    has_replacement = column.missing not in (None, "column")  # "column" asks for an indicator column instead
    if has_replacement:
        yield f"missing values count as {column.missing}"
    if column.plausible:
        low, high = column.plausible
        yield f"plausible from {low} to {high}"
    if column.centre is not None:
        yield f"centre {column.centre}"
    if column.scale is not None:
        yield f"scale {column.scale}"


def _describe_codes(column: Numeric | Category | Date) -> str:
    labels = {} if isinstance(column, Date) else column.level_labels
    text = "".join(f"; {code!r} means {label!r}" for code, label in labels.items())
    if column.missing_codes:
        text += f"; missing codes {', '.join(map(repr, column.missing_codes))}"
    if not isinstance(column, Category) and column.real_values:
        text += f"; real values {', '.join(map(repr, column.real_values))}"
    return text


def _describe_label_and_unit(column: Numeric | Category | Date) -> str:
    texts = column.model_dump(include={"label", "unit"})  # omits those that are not set
    return "".join(f"; {setting} {text!r}" for setting, text in texts.items())
