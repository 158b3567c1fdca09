"""The `[table]` section that `fedbucket new` writes reads back unchanged."""

import json
import tomllib

import pytest

from fedbucket.protocol.settings import Table
from fedbucket.studies.create.section import format_table_section


@pytest.mark.parametrize("name", ["age", "a.b c", 'say "a\\b"', "größe 🦴", "line\nbreak", "\x1b[0m\x7f"])
def test_any_name_and_category_reads_back(name):
    columns = {
        name: {"kind": "category", "levels": [name, "other"]},
        "y": {"kind": "numeric", "range": [-2.5e-7, 1e15]},
    }
    written = {"task": "regression", "target": "y", "model": "linear", "learned": [name], "columns": columns}
    table = Table.model_validate_json(json.dumps(written))
    read_back = tomllib.loads(format_table_section(table))["table"]
    assert Table.model_validate_json(json.dumps(read_back)) == table
