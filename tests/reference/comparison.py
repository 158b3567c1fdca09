"""Find the differences between two recordings of the reference scenarios' outputs.

Each file is divided into data, which must not change, and text, whose changes are only shown.
"""

from dataclasses import dataclass
from difflib import unified_diff

from tests.reference.contents import list_files, read_contents

_DIFF_LINES = 12
_LINE_WIDTH = 240
_DATA_FILES_PER_SCENARIO = 4


@dataclass(frozen=True)
class Difference:
    scenario: str
    file: str
    lines: tuple[str, ...]
    is_text: bool = False


def compare_recordings(before, after, scenarios):
    differences = []
    for scenario in scenarios:
        differences.extend(_compare_scenario(before / scenario, after / scenario))
    return differences


def _compare_scenario(before, after):
    scenario = before.name
    old_files = list_files(before)
    new_files = list_files(after)
    if not old_files or not new_files:
        yield Difference(scenario, "", ("the scenario failed",))
        return
    for file in sorted(old_files | new_files):
        if file not in new_files:
            yield Difference(scenario, file, ("the file is missing",))
        elif file not in old_files:
            yield Difference(scenario, file, ("the file is new",))
        elif (before / file).read_bytes() != (after / file).read_bytes():
            old = read_contents(before / file)
            new = read_contents(after / file)
            if old.data != new.data:
                yield Difference(scenario, file, _list_changed_lines(old.data, new.data))
            if old.text != new.text:
                yield Difference(scenario, file, _list_changed_lines(old.text, new.text), is_text=True)


def _list_changed_lines(old, new):
    lines = list(unified_diff(old.split("\n"), new.split("\n"), n=0, lineterm=""))
    # Skip the diff's two header lines, and the "@@" line that starts each hunk.
    return tuple(line for line in lines[2:] if not line.startswith("@@"))


def format_differences(differences):
    """Show each changed line of text once, and the first differences in each scenario's data."""
    texts = [difference for difference in differences if difference.is_text]
    data = [difference for difference in differences if not difference.is_text]
    summary = f"Files with different data: {len(data)}. Files with different text: {len(texts)}."
    return "\n".join([*_format_texts(texts), *_format_data(data), summary])


def _format_texts(differences):
    shown = set()
    for difference in differences:
        lines = [line for line in difference.lines if line not in shown]
        shown.update(lines)
        if lines:
            yield f"TEXT {difference.scenario}/{difference.file}"
            yield from (f"  {line}" for line in lines)


def _format_data(differences):
    by_scenario = {}
    for difference in differences:
        by_scenario.setdefault(difference.scenario, []).append(difference)
    for scenario, files in by_scenario.items():
        for difference in files[:_DATA_FILES_PER_SCENARIO]:
            yield f"DATA {scenario}/{difference.file}"
            yield from (f"  {line[:_LINE_WIDTH]}" for line in difference.lines[:_DIFF_LINES])
            if len(difference.lines) > _DIFF_LINES:
                yield f"  and {len(difference.lines) - _DIFF_LINES} more lines"
        if len(files) > _DATA_FILES_PER_SCENARIO:
            yield f"DATA {scenario}: {len(files) - _DATA_FILES_PER_SCENARIO} more files"
