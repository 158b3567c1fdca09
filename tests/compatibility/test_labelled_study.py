"""A private study that 0.10.0 began keeps reading labelled cells by their codes, also beside the newer setting."""

from pathlib import Path

import pytest

from fedbucket.tables.rows import parsing
from tests.compatibility.make_fixtures import open_fixture
from tests.compatibility.table_studies import HERE, finish, read_state, relocate_members


@pytest.mark.lengthy
def test_the_remaining_rounds_read_by_code(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with open_fixture("0bbc65ba9/labels-unfinished") as content:
        content.extractall()
    for path in [*Path().glob("*/private"), *Path().glob("*/private/**/*")]:
        path.chmod(0o700 if path.is_dir() else 0o600)
    relocate_members(HERE, Path.cwd().as_uri())
    with Path("a/client.toml").open("a") as file:
        file.write("\n[file]\nfixed_codes = true\n")
    declarations = []
    parse_raw = parsing.parse_raw

    def record(columns, raw, declared):
        declarations.append(declared)
        return parse_raw(columns, raw, declared)

    monkeypatch.setattr(parsing, "parse_raw", record)
    finish("labels")

    assert read_state("labels")["status"]["finished"]
    assert {(declared.fixed_codes, declared.filler_labels) for declared in declarations} == {(True, True)}
