"""Follow the recipe in docs/development.md for adding a file format, in a copy of the package."""

import pytest

from tests.repository.recipes.copies import Copy

MODULE = "fedbucket/tables/formats/json_lines.py"
SOURCES = "fedbucket/tables/formats/sources.py"

READER = '''"""Read a file with one JSON list per line. The first list is the header."""

import json

from fedbucket.tables.formats.raw import RawColumn, RawTable, typed_text


def open_json_lines(path):
    names, *rows = map(json.loads, path.read_text().splitlines())

    def read(positions, advance):
        yield [RawColumn([typed_text(row[position]) for row in rows]) for position in positions]

    return RawTable(names, read)
'''

PROGRAM = """
import json
from pathlib import Path
from tests.support.studies.member_folders import run

def succeed(*arguments):
    result = run(*arguments)
    assert result.exit_code == 0, (arguments, result.output, result.exception)
    return result.stdout

rows = [["ward", "age", "ill"]]
for number in range(300):
    rows.append([["east", "west"][number % 2], 20 + number * 37 % 61, ["no", "yes"][number % 3 == 0]])
Path("a.jsonl").write_text("\\n".join(map(json.dumps, rows)))
Path("b.jsonl").write_text("\\n".join(map(json.dumps, rows[:250])))
Path("rows.csv").write_text("\\n".join(",".join(map(str, row)) for row in rows))
succeed("new", "toy", "--from", "a.jsonl", "b.jsonl", "--target", "ill")
succeed("run", "toy/federation.toml", "--out", "run", "--simulate", "--no-baselines")
predictions = succeed("predict", "run", "a.jsonl")
print(len(predictions.splitlines()), predictions == succeed("predict", "run", "rows.csv"))
"""


@pytest.mark.lengthy
def test_new_file_format_needs_two_files(tmp_path):
    copy = Copy(tmp_path)
    copy.add(MODULE, READER)
    last_kind = '    return "text"\n'
    workbook = '    elif kind == "workbook":\n'
    first_import = "from fedbucket.tables.formats import workbooks\n"
    copy.edit(
        SOURCES,
        (first_import, f"{first_import}from fedbucket.tables.formats.json_lines import open_json_lines\n"),
        (last_kind, '    return "jsonl" if path.suffix == ".jsonl" else "text"\n'),
        (workbook, f'    elif kind == "jsonl":\n        table = open_json_lines(path)\n{workbook}'),
    )
    assert copy.touched == {MODULE, SOURCES}
    assert copy.run(PROGRAM).split() == ["301", "True"]
