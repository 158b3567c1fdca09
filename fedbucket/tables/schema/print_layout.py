"""Name two habits of printed tables that make a file unusable: a row of labels, and groups that are named once."""

from collections.abc import Sequence

from fedbucket.protocol.errors import TaskError
from fedbucket.tables.formats.normalising import name_key
from fedbucket.tables.formats.sources import Source, read_names, read_raw
from fedbucket.tables.schema.sites import Sites

NAMED_ONCE = "seems to name each group only in its first row: repeat the name in every row"


def is_named_once(sites: Sites, name: str) -> bool:
    """Return whether a column is filled in each file's first row, but in few others, as merged cells leave it."""
    for texts in sites.values(name):
        if sum(rows for text, rows in texts.items() if text.strip()) >= texts.total() / 2:
            return False
    return all("".join(_read_first_row(source, [name])).strip() for source in sites.sources)


def refuse_label_rows(sites: Sites) -> None:
    """Raise TaskError if the columns' names seem to be in a file's second row, given files whose headers differ."""
    headers = [set(map(name_key, read_names(source))) for source in sites.sources]
    rows = [set(map(name_key, _read_first_row(found.source, list(found.survey.values)))) for found in sites.detections]
    for label, row in zip(sites.labels, rows, strict=True):
        is_shared_text = rows.count(row) > 1 and all(key[:1].isalpha() for key in row)
        if len(row) > 1 and (is_shared_text or any(len(row & header) > len(row) / 2 for header in headers)):
            raise TaskError(f"{label}: expected the columns' names first, got a row of labels above them: delete it")


def _read_first_row(source: Source, names: Sequence[str]) -> list[str]:
    with_notes = source.declared.model_copy(update={"skip_rows": ()})  # a row of texts above numbers passes for a note
    block = next(read_raw(Source.of(source, with_notes), names), None)
    return [text for column in (block.columns.values() if block else ()) for text in column.texts()[:1]]
