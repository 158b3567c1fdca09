"""Detect the layout of a table: its sheets, title lines, row names, quoting and footer. This never runs in a round.

`detection.detect` adds the result to the site's *declaration*, the `[file]` section of client.toml.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from fedbucket.protocol.errors import LimitExceeded, TaskError, UnclearSheet
from fedbucket.protocol.settings import FileFormat
from fedbucket.tables.detect.header_search import describe_split_header, find_header, split_first_lines
from fedbucket.tables.detect.sheet_choice import ChosenSheets, Sought, choose_sheets, quote_sheets
from fedbucket.tables.detect.survey import Survey, take_survey
from fedbucket.tables.formats.normalising import is_missing, name_key
from fedbucket.tables.formats.reading import default_column_name
from fedbucket.tables.formats.sources import Part, Source, detect_kind, list_shards, open_file, read_names
from fedbucket.wording import join_first_few, shorten_name


@dataclass(frozen=True)
class Layout:
    """Where a table lies in its files.

    Attributes:
        source: the table, with its sheet, title lines and row names declared.
        workbooks: the sheets of each file that is a workbook.
        split_header: the description of a header of two rows that loses columns, with its file.
    """

    source: Source
    shards: Sequence[Path] = ()
    workbooks: Mapping[Path, ChosenSheets] = field(default_factory=dict)
    split_header: str | None = None

    def list_unread_columns(self) -> list[str]:
        """Return the default names of the sheets' filled columns beyond their last heading, which are not read.

        One cell decides the result, so it must stay at the site, and must never decide a refusal.
        """
        sheets = (sheet for workbook in self.workbooks.values() for sheet in workbook.read)
        positions = {position for sheet in sheets for position in sheet.unheaded}
        return [default_column_name(position) for position in sorted(positions)]


def detect_header(source: Source) -> Source:
    """Return the source with its sheet, title lines and row names declared; raises as `detect_layout` does."""
    return detect_layout(source, Sought.among(())).source


def detect_layout(source: Source, sought: Sought) -> Layout:
    """Find a table's sheets and header. Existing declarations are kept.

    Raises:
        UnclearSheet: several sheets may hold the table.
        TaskError: a file cannot be read, or is no part of the table.
    """
    shards = list_shards(Path(source))
    declared = source.declared
    kinds = {shard: detect_kind(shard) for shard in shards}
    workbooks = {shard: choose_sheets(shard, declared, sought) for shard in shards if kinds[shard] == "workbook"}
    detected = _name_sheet(source, workbooks)
    split_headers = {}
    if shards[0] in workbooks and workbooks[shards[0]].read[0].title_lines:
        detected["title_lines"] = workbooks[shards[0]].read[0].title_lines
    elif kinds[shards[0]] == "text":
        first_lines = split_first_lines(shards[0], declared)
        detected |= find_header(first_lines)
    changes = {name: value for name, value in detected.items() if name not in declared.model_fields_set}
    declared = declared.model_copy(update=changes)

    if kinds[shards[0]] == "text" and not declared.row_names:
        split_headers[str(shards[0])] = describe_split_header(first_lines, declared.title_lines)
    for shard, workbook in workbooks.items():
        split_headers |= {str(Part(shard, sheet.name)): sheet.split_header for sheet in workbook.read}
    split_header = next((f"{place}: {problem}" for place, problem in split_headers.items() if problem), None)
    _require_one_table(shards, workbooks, declared)
    return Layout(Source.of(source, declared), shards, workbooks, split_header)


def _name_sheet(source: Source, workbooks: Mapping[Path, ChosenSheets]) -> dict[str, Any]:
    """Return the setting `sheet`, unless it is declared, or each workbook has the table on its default sheet."""
    if source.declared.sheets or all(workbook.is_default for workbook in workbooks.values()):
        return {}
    names = list(dict.fromkeys(workbook.read[0].name for workbook in workbooks.values()))
    if len(names) > 1:
        raise UnclearSheet(
            f"{source}: its workbooks have the table on the sheets {quote_sheets(names)}. Give that sheet the same "
            "name in all of them, or make it the first"
        )
    return {"sheet": names[0]}


def _require_one_table(shards: Sequence[Path], workbooks: Mapping[Path, ChosenSheets], declared: FileFormat) -> None:
    """Raise TaskError if a folder's first file, which gives the header, has no column in common with its last."""
    if len(shards) == 1:
        return
    headers = {}
    for shard in (shards[0], shards[-1]):
        headers[shard] = workbooks[shard].read[0].header if shard in workbooks else open_file(shard, declared).names
    first, last = (set(map(name_key, header)) for header in headers.values())
    if first.isdisjoint(last):
        listed = [f"{shard} has {_quote_names(header)}" for shard, header in headers.items()]
        raise TaskError(
            f"expected the same columns in all files of a folder, but {', and '.join(listed)}. Move each file that is "
            "no part of the table out of the folder"
        )


def _quote_names(header: Sequence[str]) -> str:
    return join_first_few([repr(shorten_name(name)) for name in header]) or "none"


def survey_rows(source: Source, select: Callable[[Source], Sequence[str]], files: int = 1) -> tuple[Source, Survey]:
    """Return the source with a declaration under which all its rows can be read, and the counts of their values.

    Args:
        select: returns the columns to count.
        files: the number of files among which the sample of a large data set is divided.

    Raises:
        TaskError: the file is malformed under every declaration. The error under the source's own declaration is
            raised.
    """
    try:
        return source, take_survey(source, select(source), files)
    except LimitExceeded:
        raise  # the file is too large under any declaration
    except TaskError:
        for other in _list_alternatives(source):
            with suppress(TaskError):
                survey = take_survey(other, select(other), files)
                if _is_plausible(source.declared, other, survey):
                    return other, survey
        raise


def _list_alternatives(source: Source) -> Iterator[Source]:
    """Yield other declarations to try.

    `quoting = false` is tried before `multiline = true`, under which a stray quotation mark can swallow whole rows.
    """
    first_shard = list_shards(Path(source))[0]
    if detect_kind(first_shard) != "text":
        return
    skip_footer = {"footer": True}
    multiline = {"multiline": True}
    for change in ({"quoting": False}, multiline, skip_footer, multiline | skip_footer):
        overrides_declaration = any(setting in source.declared.model_fields_set for setting in change)
        if not overrides_declaration:
            yield Source.of(source, source.declared.model_copy(update=change))


def _is_plausible(declared: FileFormat, other: Source, survey: Survey) -> bool:
    """Return whether the alternative declaration `other` explains the file, and does not merely hide its faults."""
    if not survey.values:
        return False
    if declared.quoting and not other.declared.quoting:
        # If several cells still have quotation marks at both ends, the file does use quoting.
        texts = []
        for column_name, counts in survey.values.items():
            texts.append(column_name)
            texts.extend(counts.keys())
        if len(read_names(other)) == 1:  # any line fits one column, also the end of a quoted cell
            return not any(text.endswith('"') for text in texts)
        after_opening_quote = [text.removeprefix('"') for text in texts if text.startswith('"')]
        quoted = [text for text in after_opening_quote if text.endswith('"')]
        return len(quoted) < 2
    return True


def skip_asides(
    source: Source, survey: Survey, select: Callable[[Source], Sequence[str]], files: int = 1
) -> tuple[Source, Survey]:
    """Return the source with the labels of its notes and units in `skip_rows`, and its survey without those lines.

    A label that a record may have too, such as "-", is not declared.
    """
    uses = Counter(line.filled[0] for part in survey.audit.parts for line in part.list_asides(survey.values))
    shared = {label for label in uses if sum(counts[label] for counts in survey.values.values()) > uses[label]}
    labels = [label for label in uses if label not in shared and not is_missing(label)]
    if not labels:
        return source, survey
    other = Source.of(source, source.declared.with_choices(skip_rows=labels))
    other_survey = take_survey(other, select(other), files)
    if other_survey.rows != survey.rows - sum(uses[label] for label in labels):
        return source, survey
    return other, other_survey
