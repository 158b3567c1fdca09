"""`fedbucket predict`: its output, its warnings, and the inputs and models that it refuses.

In conftest.py, `trained` returns the folder of a finished run, and `awkward` is a CSV file of 7 rows with bad cells.
"""

import re
import shutil
import subprocess
import sys

import numpy as np
import pandas as pd
import pytest
import torch

import fedbucket
from fedbucket.learners.evaluation.table_metrics import auc
from fedbucket.protocol.settings import read_federation
from fedbucket.protocol.weights import layout
from fedbucket.tables.formats.reading import read_text_blocks_to_score
from fedbucket.tables.rows.encoding import read_rows
from tests.support.learners.table_studies import AWKWARD, EVERY_MODEL, cli, outputs, rows, run_predict, write_table

pytestmark = pytest.mark.lengthy

DENSE_MODELS = [(model, target) for model, target in EVERY_MODEL if model != "additive"]


def test_every_row_is_scored_in_order_across_blocks(trained, tmp_path, monkeypatch):
    monkeypatch.setattr("fedbucket.tables.formats.reading._SCORING_ROWS", 70)
    content = list(rows(300, seed=5))
    scored = run_predict(trained(), write_table(tmp_path / "new.csv", content), "--keep", "id", "--keep", "outcome")
    assert list(scored[0]) == ["id", "outcome", "prediction", "probability_no", "probability_yes"]
    written_ids = [str(row_id) for row_id, *_ in content]
    assert [row["id"] for row in scored] == written_ids
    risks = np.array(outputs(scored))[:, 1]
    events = np.array([outcome == "yes" for *_, outcome in content])
    assert auc(risks, events) > 0.9
    predicts_event = [row["prediction"] == "yes" for row in scored]
    is_likely = risks > 0.5
    assert predicts_event == is_likely.tolist()


@pytest.mark.parametrize(("model", "target"), DENSE_MODELS)
def test_dense_models_agree_with_their_torch_module(trained, tmp_path, model, target):
    run = trained(model, target)
    *_, label = next(rows(1, target))  # any valid outcome
    header, *lines = AWKWARD.splitlines()
    path = tmp_path / "new.csv"
    path.write_text("\n".join([f"{header},outcome", *(f"{line},{label}" for line in lines)]))
    table = read_federation(run.parents[1] / "study/federation.toml").table
    module = fedbucket.open(run).model()
    raw = module(torch.from_numpy(read_rows(path, table).inputs)).detach()
    if table.classes:
        expected = raw.softmax(1)
    else:
        # A regression's output is mapped from [-1, 1] to the target's range.
        low = -50
        high = 200
        expected = low + (raw + 1) / 2 * (high - low)
    np.testing.assert_allclose(outputs(run_predict(run, path)), expected, rtol=1e-5, atol=1e-5)
    assert run_predict(run / "model.safetensors", path) == run_predict(run, path)


def test_all_model_locations_give_the_same_predictions(trained, awkward, monkeypatch):
    run = trained()
    monkeypatch.chdir(run.parents[1])
    model_copy = shutil.copy(run / "model.safetensors", awkward.parent)
    for location in ("study", "study/federation.toml", model_copy, (run / "buckets/parent").as_uri()):
        assert run_predict(location, awkward) == run_predict(run, awkward)


def test_unusable_cells_are_counted_on_standard_error(trained, awkward):
    awkward.write_text(AWKWARD.replace("attic", "\x1b[2J"))  # an unknown ward that would clear the terminal
    done = cli("predict", trained(), awkward)
    assert "'ward': 1 of 7 values in an unknown category" in done.stderr
    assert "'seen': 2 of 7 values not readable as a date" in done.stderr
    assert re.search("'dose': [23] of 7 values outside the learned range", done.stderr)  # the range has noise
    assert "'age': 2 of 7 values missing" in done.stderr
    assert "ε = 4" in done.stderr
    assert "\x1b" not in done.stderr
    assert len(done.stdout.splitlines()) == 1 + 7  # the header and the rows


def test_wrong_unit_is_refused_from_twenty_rows(trained, tmp_path):
    in_days = [[row_id, 365 * age, *rest] for row_id, age, *rest in rows(20)]
    table = write_table(tmp_path / "new.csv", in_days)
    out = tmp_path / "out.csv"
    out.write_text("prediction\nyes\n")
    assert "'age': 20 of 20 values outside" in cli("predict", trained(), table, "--out", out, status=1).stderr
    assert cli("predict", trained(), table, status=1).stdout == ""
    assert out.read_text() == "prediction\nyes\n"
    assert sorted(tmp_path.iterdir()) == [table, out]
    assert len(run_predict(trained(), table, "--allow-out-of-range")) == 20
    short_table = write_table(table, in_days[:19])
    assert len(run_predict(trained(), short_table)) == 19


def test_unreadable_dates_are_refused(trained, tmp_path):
    table = write_table(tmp_path / "new.csv", [[*cells, "week 5", outcome] for *cells, _seen, outcome in rows(30)])
    assert "'seen': 30 of 30 values not readable" in cli("predict", trained(), table, status=1).stderr


def test_the_input_is_not_overwritten(trained, awkward):
    cli("predict", trained(), awkward, "--out", awkward, status=1)
    assert awkward.read_text() == AWKWARD


def test_a_missing_column_is_named(trained, awkward):
    awkward.write_text(AWKWARD.replace("dose", "amount"))
    assert "missing: 'dose'" in cli("predict", trained(), awkward, status=1).stderr


def test_kept_text_is_unchanged_but_formulas_do_not_run(trained, tmp_path):
    harmless = ["007", "1,50", "-3.5", "-", " é "]
    formulas = ["=1+1", "@SUM(A1)", "-1+2", " +cmd|x"]  # a leading apostrophe makes a spreadsheet show these as text
    identifiers = harmless + formulas
    table = tmp_path / "new.csv"
    table.write_text("id;age;dose;ward;seen\n" + "".join(f"{cell};30,5;1;north;\n" for cell in identifiers))
    scored = run_predict(trained(), table, "--keep", "id", "--keep", "age")
    assert [row["id"] for row in scored] == [*harmless, *(f"'{cell}" for cell in formulas)]
    assert scored[0]["age"] == "30,5"


def test_a_line_break_in_kept_text_does_not_start_a_row(trained, tmp_path):
    identifiers = ["a\r=1+1", "a\n=1+1"]
    pd.DataFrame({"id": identifiers, "age": 30, "dose": 1, "ward": "north", "seen": ""}).to_parquet(
        tmp_path / "new.parquet"
    )
    scored = run_predict(trained(), tmp_path / "new.parquet", "--keep", "id")
    assert [row["id"] for row in scored] == identifiers


@pytest.mark.parametrize(
    ("text", "cells"),
    [
        ('age\n25\n\n""\n3,5\n\n', ("25", "", "", "3,5")),
        ("\nage,x\n25,1\n,\n\n60,\n,\n", ("25", "", "60", "")),
    ],
)
def test_empty_rows_and_single_columns_are_read(tmp_path, text, cells):
    """A blank line is an empty cell in a table of one column, except at the end. A wider table skips blank lines."""
    path = tmp_path / "new.csv"
    path.write_text(text)
    ((inputs, kept_columns),) = read_text_blocks_to_score(path, ["age"])
    assert inputs == {"age": cells}
    assert kept_columns == {}


def test_a_model_without_a_fitted_round_is_refused(trained, awkward):
    models = trained() / "buckets/parent/study/public/models"
    # Model 5 is the result of the first fitting round.
    assert "no fitted round" in cli("predict", models / "000004.safetensors", awkward, status=1).stderr
    assert "not its final model" in cli("predict", models / "000005.safetensors", awkward).stderr


@pytest.mark.parametrize(
    "damage",
    [
        pytest.param(lambda effects: effects[1:], id="truncated"),
        pytest.param(lambda effects: effects * np.nan, id="NaN"),
    ],
)
def test_a_damaged_model_is_refused(trained, awkward, damage):
    data = (trained() / "model.safetensors").read_bytes()
    state = layout.load(data)
    path = awkward.with_name("model.safetensors")
    state["model.effects"] = damage(state["model.effects"])
    path.write_bytes(layout.dump(state, layout.layout_of(data).metadata))
    assert "model.effects" in cli("predict", path, awkward, status=1).stderr


@pytest.mark.parametrize("model", ["additive", "logistic"])
def test_a_pipe_is_scored_without_torch(trained, model):
    code = "import sys; sys.modules['torch'] = None; from fedbucket.ui.cli import main; main()"
    command = [sys.executable, "-c", code, "predict", trained(model), "/dev/stdin"]
    process = subprocess.run(command, input=AWKWARD, capture_output=True, text=True, check=True)
    assert len(process.stdout.splitlines()) == 1 + 7  # the header and the rows
