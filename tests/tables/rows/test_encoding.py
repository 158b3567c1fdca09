"""Encoding cells as numbers, using only the agreed `[table]` section."""

import json
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import pytest

import fedbucket
from fedbucket.learners.built_in import task_file
from fedbucket.networks.pytorch.user_task.task import load_task
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.settings import Category, Table, read_federation, validate
from fedbucket.protocol.settings.tables.table_conflicts import find_conflicts
from fedbucket.tables.rows.encoding import Rows, encoded_width, parse_level_indices, read_rows, select_held_out
from tests.support.neural.modules import module_file

COLUMNS: dict[str, Any] = {
    "a": {"kind": "numeric", "range": [0, 10]},
    "b": {"kind": "category", "levels": ["car", "house"]},
    "c": {"kind": "numeric", "range": [0, 10], "missing": "column"},
    "d": {"kind": "date", "range": ["2020-01-01", "2020-01-03"]},
    "bad": {"kind": "category", "levels": ["no", "yes"]},
}


def table(**changes: Any) -> Table:
    content = {"task": "classification", "target": "bad", "model": "logistic", "columns": COLUMNS}
    return validate(Table, content | changes, "test")


def block(*rows: str) -> dict[str, tuple[str, ...]]:
    columns = zip(*(row.split(",") for row in rows), strict=True)
    return dict(zip(["a", "b", "c", "d", "bad"], columns, strict=True))


def encode(schema: Table, cells: dict[str, tuple[str, ...]]) -> Rows:
    with TemporaryDirectory() as folder:
        file = Path(folder, "rows.csv")
        lines = [cells.keys(), *zip(*cells.values(), strict=True)]
        file.write_text("".join(",".join(line) + "\n" for line in lines))
        return read_rows(file, schema)


def test_each_kind_of_column_becomes_its_inputs() -> None:
    rows = encode(table(), block("10,car,0,2020-01-01,no", "5,boat,,2020-01-03,yes"))
    # The inputs: a | car, house, other | c, c is missing | d. With four columns, each input is divided by √4.
    assert (2 * rows.inputs).tolist() == [[1, 1, 0, 0, -1, 0, -1], [0, 0, 0, 1, 0, 1, 1]]
    assert rows.targets.tolist() == [0, 1]
    assert rows.inputs.shape[1] == encoded_width(table())


def test_outliers_are_clipped_and_missing_values_imputed() -> None:
    agreed = table(columns=COLUMNS | {"a": {"kind": "numeric", "range": [0, 10], "missing": 10}})
    cells = block("-99,car,1,2020-01-02,no", "1e9,car,1,2020-01-02,no", ",car,1,2020-01-02,no", "x,car,1,2020-01-02,no")
    # The range [0, 10] maps to [-1, 1]. The factor 2 undoes the division by √4 for the four input columns.
    with_agreed_fill = 2 * encode(agreed, cells).inputs[:, 0]
    assert with_agreed_fill.tolist() == [-1, 1, 1, 1]
    with_default_fill = 2 * encode(table(), cells).inputs[:, 0]
    assert with_default_fill.tolist() == [-1, 1, 0, 0], "the default is the midpoint"


def test_encoded_rows_have_a_norm_of_at_most_one() -> None:
    rows = encode(table(), block("10,car,10,2020-01-03,no", "0,,,,yes"))
    assert np.linalg.norm(rows.inputs, axis=1).max() <= 1 + 1e-6


def test_rows_without_a_known_target_are_left_out() -> None:
    assert encode(table(), block("1,car,1,,no", "1,car,1,,", "1,car,1,,maybe")).targets.tolist() == [0]


def test_level_may_be_spelled_like_a_missing_value() -> None:
    levels = Category(kind="category", levels=("none", "mild", "NA"))
    # A cell that matches no level gets the index after the last level: 3 here, and 2 below.
    assert list(parse_level_indices(levels, ["none", "mild", "", "None", "?", "NA", " none "])) == [0, 1, 3, 3, 3, 2, 0]
    # The level "" takes empty cells and "n/a", but not the word "none".
    with_empty_level = Category(kind="category", levels=("no", ""))
    assert list(parse_level_indices(with_empty_level, ["", "n/a", "None", "none"])) == [1, 1, 2, 2]


def test_a_fifth_is_held_out_with_identical_rows_together() -> None:
    rows = [f"{number},car,1,2020-01-02,no" for number in range(1000)]
    held = select_held_out(table(), block(*rows, *rows))
    held_originals = held[: len(rows)]
    held_copies = held[len(rows) :]
    assert held_originals.tolist() == held_copies.tolist()
    assert 150 < held_originals.sum() < 250


def test_split_ignores_the_formatting_of_cells() -> None:
    as_typed = [f"{number},{number % 2},{number / 8:.3f},2020-01-02,no" for number in range(200)]
    as_saved = [f"{number}.0,{number % 2}.0,{number / 8},2020-01-02 00:00:00,no" for number in range(200)]
    held_as_typed = select_held_out(table(), block(*as_typed))
    held_as_saved = select_held_out(table(), block(*as_saved))
    assert held_as_typed.tolist() == held_as_saved.tolist()


def test_extra_row_changes_no_other_row(tmp_path: Path) -> None:
    rows = []
    for number in range(50):
        category = "car" if number % 3 else ""
        target = "no" if number % 2 else "yes"
        rows.append(f"{number},{category},{number / 7},2020-01-02,{target}")
    extra_row = "1e300,unheard of,-5,1066-10-14,yes"
    (tmp_path / "before.csv").write_text("\n".join(["a,b,c,d,bad", *rows]))
    (tmp_path / "after.csv").write_text("\n".join(["a,b,c,d,bad", extra_row, *rows]))
    arrays_before = read_rows(tmp_path / "before.csv", table())
    arrays_after = read_rows(tmp_path / "after.csv", table())
    for before, after in zip(arrays_before, arrays_after, strict=True):
        assert np.array_equal(after[1:], before)  # the extra row comes first


def test_copy_of_the_built_in_task_works_as_a_custom_task(tmp_path: Path) -> None:
    built_in = task_file(tmp_path, "table")
    (tmp_path / "task.py").write_text(built_in.read_text())
    lines = ["a,b,c,d,bad\n"]
    for number in range(40):
        bad = "yes" if number % 2 == 0 else "no"
        lines.append(f"{number},car,1,,{bad}\n")
    (tmp_path / "loans.csv").write_text("".join(lines))
    copy = load_task(task_file(tmp_path, "task.py"), table())
    original = load_task(built_in, table())
    copy_rows = copy.data(str(tmp_path / "loans.csv"), "train")
    original_rows = original.data(str(tmp_path / "loans.csv"), "train")
    assert len(copy_rows) == len(original_rows)  # type: ignore[arg-type]
    assert copy.model(0).state_dict()["weight"].shape == (2, encoded_width(table()))


def test_the_built_in_task_needs_the_section(tmp_path: Path) -> None:
    with pytest.raises(TaskError, match=r"needs the section \[table\] in federation.toml"):
        load_task(task_file(tmp_path, "table"), None)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"target": "worse"}, "table.target: expected one of [table.columns], got 'worse'"),
        ({"task": "regression"}, 'a regression takes a column of kind "numeric", but \'bad\' is "category"'),
        (
            {"model": "linear"},
            "table.model: expected one of additive, logistic, mlp, trees, encoder, glm, survival for a classification",
        ),
        ({"ignore": ["a"]}, "table.ignore: expected names that are not in [table.columns], got a"),
        ({"learned": ["z"]}, "table.learned: expected names of [table.columns], got z"),
        ({"columns": {"bad": COLUMNS["bad"]}}, "table.columns: expected at least one column besides the target"),
        (
            {"columns": COLUMNS | {"a": {"kind": "numeric", "range": [3, 3]}}},
            "table.columns.a.range: expected the minimum",
        ),
        ({"columns": COLUMNS | {"b": {"kind": "category", "levels": ["x", "x"]}}}, "expected every level once"),
        ({"columns": COLUMNS | {"bad": {"kind": "category", "levels": ["x"]}}}, "expected two classes or more"),
    ],
)
def test_a_section_that_contradicts_itself_is_refused_by_name(change: dict[str, Any], message: str) -> None:
    problems = find_conflicts(table(**change))
    assert any(message in problem for problem in problems)


def test_built_in_model_loads_from_settings_or_summary(tmp_path: Path) -> None:
    example = Path(__file__).parents[3] / "examples" / "lenders" / "federation.toml"
    agreed = read_federation(example).table
    assert agreed is not None
    model = load_task(task_file(tmp_path, "table"), agreed).model(seed=3)
    (tmp_path / "model.safetensors").write_bytes(module_file(model, {}))
    summary = tmp_path / "summary.json"
    summary.write_text(json.dumps({"settings": {"table": agreed.model_dump(mode="json")}}))
    published = tmp_path / "federation.json"
    published.write_bytes(read_federation(example).to_bytes())
    for settings in (published, summary):
        loaded = fedbucket.load(tmp_path / "model.safetensors", task=settings)
        assert loaded.state_dict()["weight"].equal(model.state_dict()["weight"])
