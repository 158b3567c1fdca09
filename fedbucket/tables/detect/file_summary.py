"""Say what is read from each file of a table, in one line per file. The counts have no noise, and stay at the site."""

from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path

from fedbucket.protocol.settings import FileFormat
from fedbucket.tables.detect.detection import Detection
from fedbucket.tables.detect.file_section import STUDY_READING, toml_value
from fedbucket.tables.detect.row_audit import PartAudit
from fedbucket.tables.detect.sheet_choice import ChosenSheets, quote_sheets
from fedbucket.tables.formats.sources import list_skipped_files
from fedbucket.wording import join_first_few, series

_MAX_FILES = 24  # of one folder
_MAX_SKIPPED = 10
_OTHER_LINES = {"header": "repeated header", "labelled": "labelled line", "footer": "footer line"}


def summarise_files(detection: Detection, label: str, declared: FileFormat) -> list[str]:
    """Return a line for each file, and one for a folder itself. `label` names the table."""
    path = Path(detection.source)
    declaration = _describe_declaration(declared)
    facts = _list_facts_by_file(detection)
    if list(facts) == [path]:
        return [_join(label, [*facts[path], *declaration])]
    lines = [_join(_name_file(label, path, file), file_facts) for file, file_facts in facts.items()]
    if len(lines) > _MAX_FILES:
        lines[_MAX_FILES:] = [f"… and {len(lines) - _MAX_FILES:,} more files"]
    total = f"{_count(len(facts), 'file')} with {_count(detection.survey.rows, 'row')}"
    return [_join(label, [total, *_describe_skipped_files(detection), *declaration]), *lines]


def list_omissions(detection: Detection, label: str) -> list[str]:
    """Return only those lines of `summarise_files` that name something hidden or unread."""
    path = Path(detection.source)
    skipped = _describe_skipped_files(detection)
    lines = [_join(label, skipped)] if skipped else []
    for file, facts in _list_facts_by_file(detection).items():
        if len(facts) > 1:
            lines.append(_join(_name_file(label, path, file), facts))
    return lines


def _list_facts_by_file(detection: Detection) -> dict[Path, list[str]]:
    audits: dict[Path, list[PartAudit]] = {shard: [] for shard in detection.layout.shards}
    for audit in detection.survey.audit.parts:
        audits[audit.part.file].append(audit)
    return {file: list(_list_facts(parts, detection.layout.workbooks.get(file))) for file, parts in audits.items()}


def _list_facts(audits: Sequence[PartAudit], workbook: ChosenSheets | None) -> Iterator[str]:
    """Yield what is read, and then anything that is hidden or left out."""
    rows = _count(sum(audit.rows for audit in audits), "row")
    if workbook is None:
        yield rows
    else:
        names = [sheet.name for sheet in workbook.read]
        yield f"{rows} from the {'sheet' if len(names) == 1 else 'sheets'} {quote_sheets(names)}"
        hidden_rows = sum(sheet.hidden_rows for sheet in workbook.read)
        if hidden_rows:
            yield f"includes {_count(hidden_rows, 'hidden or filtered row')}"
        unread = [*map(repr, workbook.unread), *(f"{name!r} (hidden)" for name in workbook.hidden)]
        if unread:
            yield f"not read: {series(unread)}"
    other_lines = sum((audit.other_lines for audit in audits), Counter[str]())
    skipped = [_count(other_lines[kind], noun) for kind, noun in _OTHER_LINES.items() if other_lines[kind]]
    if skipped:
        yield f"skipped: {series(skipped)}"


def _describe_skipped_files(detection: Detection) -> list[str]:
    skipped = list_skipped_files(Path(detection.source), detection.layout.shards)
    names = [repr(file.as_posix()) for file in skipped]
    return [f"not read: {join_first_few(names, _MAX_SKIPPED)}"] if names else []


def _describe_declaration(declared: FileFormat) -> list[str]:
    settings = declared.model_dump(exclude={*STUDY_READING, "columns"}, exclude_defaults=True)
    entries = [f"{name} = {toml_value(value)}" for name, value in settings.items()]
    if declared.columns:
        entries.append(f"settings for {join_first_few([repr(name) for name in declared.columns])}")
    return [f"declared: {', '.join(entries)}"] if entries else []


def _name_file(label: str, table: Path, file: Path) -> str:
    return label if file == table else f"{label.rstrip('/')}/{file.relative_to(table).as_posix()}"


def _count(amount: int, noun: str) -> str:
    return f"{amount:,} {noun}{'' if amount == 1 else 's'}"


def _join(label: str, facts: Sequence[str]) -> str:
    return f"{label}: {'; '.join(facts)}"
