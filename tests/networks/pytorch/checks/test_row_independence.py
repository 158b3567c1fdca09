"""Detection of a data() function in which one row affects other rows, which would break example-level DP.

Examples are a training/validation split by row position, and scaling by a column's maximum.

`find_dependence` returns the notice for `fedbucket check`. `check_row_independence` runs before a round, and
refuses the task.
"""

import json
from textwrap import indent

import numpy as np
import pandas as pd
import pytest

from fedbucket.networks.pytorch.checks.row_independence import (
    POSITIONAL_SPLIT,
    check_row_independence,
    find_dependence,
)
from fedbucket.networks.pytorch.user_task.task import load_task
from fedbucket.protocol.errors import UnsupportedModel
from tests.support.studies.member_folders import run, text

TASK = """import random, torch
from pathlib import Path
def model():
    return torch.nn.Linear(1, 2)
def data(source, split):
    path, is_train = Path(source), split == "train"
    rows = [file.read_text() for file in sorted(path.iterdir())] if path.is_dir() else path.read_text().split()[1:]
    cut = int(0.8 * len(rows))
{}
    return torch.utils.data.TensorDataset(torch.tensor([[float(row)] for row in rows]), torch.zeros(len(rows)).long())
"""
CSV_READER = "path.read_text().split()[1:]"  # the part of TASK that tests replace to read other formats
CUT = "rows = rows[:cut] if is_train else rows[cut:]"
SHUFFLED = f"random.Random(0).shuffle(rows)\n{CUT}"
RUN = ("run", "trial/federation.toml", "--no-baselines", "--set", "rounds=2")
BY_CONTENT = "\n".join(POSITIONAL_SPLIT.snippet)  # the split that the notice recommends


def prepare(folder, rule):
    """Write a task whose data() runs the code `rule`, and a CSV file. Return the task and the file's path."""
    (folder / "task.py").write_text(TASK.format(indent(rule, "    ")))
    lines = [f"{row}\n" for row in range(600)]
    (folder / "rows.csv").write_text("x\n" + "".join(lines))
    return load_task(folder / "task.py"), str(folder / "rows.csv")


@pytest.mark.parametrize(
    "rule",
    [
        "rows = [row for index, row in enumerate(rows) if index % 5 != 0] if is_train else rows[::5]",
        CUT,
        SHUFFLED,
        "rows = rows[:500] if is_train else rows[500:]",
        "rows = rows[:-300] if is_train else rows[-300:]",
        "rows = rows[:cut]",
        "if not is_train: return None\nrows = rows[:cut]",
        f"random.shuffle(rows)\n{CUT}",
    ],
)
def test_a_split_by_position_is_found_and_a_round_refuses_it(tmp_path, rule):
    assert find_dependence(*prepare(tmp_path, rule)) == POSITIONAL_SPLIT
    with pytest.raises(UnsupportedModel, match=r"task\.py: .*by position") as refusal:
        check_row_independence(*prepare(tmp_path, rule))
    assert all(line in str(refusal.value) for line in POSITIONAL_SPLIT.snippet)


def test_random_augmentation_is_no_random_split(tmp_path):
    rule = f"{BY_CONTENT}\nrows = [float(row) + random.random() for row in rows]"
    assert check_row_independence(*prepare(tmp_path, rule)) is None


def test_a_row_with_several_examples_only_warns(tmp_path):
    assert "per example" in check_row_independence(*prepare(tmp_path, f"{BY_CONTENT}\nrows *= 2"))


@pytest.mark.parametrize(
    "rule", [BY_CONTENT, f"random.Random(0).shuffle(rows)\n{BY_CONTENT}", f"{BY_CONTENT}\nrows *= 2", "pass"]
)
def test_a_split_by_content_passes(tmp_path, rule):
    assert find_dependence(*prepare(tmp_path, rule)) is None


@pytest.mark.parametrize(("rule", "expected"), [(SHUFFLED, POSITIONAL_SPLIT), (BY_CONTENT, None)])
def test_check_covers_folders_with_one_file_per_example(tmp_path, rule, expected):
    task, _ = prepare(tmp_path, rule)
    (tmp_path / "files").mkdir()
    for row in range(50):
        (tmp_path / f"files/{row}.txt").write_text(str(row))
    assert find_dependence(task, str(tmp_path / "files")) == expected


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("name", "reader"), [("rows.npy", "numpy.load(path)"), ("rows.parquet", "pandas.read_parquet(path).x")]
)
@pytest.mark.parametrize(
    ("rule", "code"),
    [
        (CUT, "positional-split"),
        (SHUFFLED, "positional-split"),
        (f"{SHUFFLED}\nrows = numpy.array(rows) - numpy.mean(rows)", "dependent-rows"),
        (f"rows = numpy.array(rows) / max(rows)\n{CUT}", "dependent-rows"),
        (BY_CONTENT, None),
    ],
)
def test_checks_and_rounds_cover_arrays_and_parquet(tmp_path, name, reader, rule, code):
    values = np.random.default_rng(0).normal(size=300)
    np.save(tmp_path / "rows.npy", values)
    pd.DataFrame({"x": values, "note": "text"}).to_parquet(tmp_path / "rows.parquet")
    source = TASK.format(indent(rule, "    ")).replace(CSV_READER, f"{reader}.tolist()")
    (tmp_path / "task.py").write_text(f"import numpy, pandas\n{source}")
    task = load_task(tmp_path / "task.py")
    data = str(tmp_path / name)
    notice = find_dependence(task, data)
    assert (notice and notice.code) == code
    if code:
        with pytest.raises(UnsupportedModel, match="nothing was charged"):
            check_row_independence(task, data)
    else:
        assert check_row_independence(task, data) is None


def split_by_position(task):
    """Turn the template's split by the row's content into a split by the row's index."""
    by_content = "crc32(row.tobytes()) % VALIDATION == 0 for row in rows"
    assert by_content in task.read_text()
    task.write_text(task.read_text().replace(by_content, "n % 3 == 0 for n in range(len(rows))"))


@pytest.mark.lengthy
def test_positional_split_stops_check_and_run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    run("new", "trial", "--epsilon", 4, "--sites", 2)
    split_by_position(tmp_path / "trial/task.py")
    for result in (run("check", "trial/federation.toml"), run(*RUN, "--simulate")):
        assert result.exit_code == 1
        assert all(line in result.output for line in POSITIONAL_SPLIT.snippet)
    assert not list(tmp_path.rglob("releases"))


@pytest.mark.lengthy
def test_a_finished_run_reports_its_positional_split_and_an_unfinished_one_stops(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    run("new", "trial", "--epsilon", 4, "--sites", 2)
    assert run(*RUN).exit_code == 0
    split_by_position(tmp_path / "trial/task.py")
    assert "δ = 1e-5, which does not hold" in text(run(*RUN))
    folder = tmp_path / "runs/trial-rounds=2"
    summary = json.loads((folder / "summary.json").read_text())
    assert [notice["code"] for notice in summary["notices"]].count("positional-split") == 1
    run("report", folder, "--out", "stored.html")
    assert "does not hold" in (tmp_path / "stored.html").read_text()

    (finished,) = folder.rglob("finished.json")
    finished.unlink()
    resumed = run(*RUN)
    assert resumed.exit_code == 1
    assert POSITIONAL_SPLIT.sentence in text(resumed)


@pytest.mark.parametrize("delimiter", [",", ";", "\t", " "])
def test_scaling_by_the_maximum_is_found_despite_empty_cells(tmp_path, delimiter):
    frame = pd.DataFrame({"note": "plain", "other": 1.0, "x": np.arange(50.0)})
    # Row 30 has the maximum of x, as well as a delimiter inside a cell and a missing value.
    frame.loc[30, ["note", "x"]] = [f"a{delimiter}b", 900.0]
    frame.loc[[20, 30], "other"] = np.nan
    frame.to_csv(tmp_path / "rows.csv", sep=delimiter, index=False, na_rep="NA")
    source = TASK.format("    rows = rows / rows.max()")
    source = source.replace(CSV_READER, f"pandas.read_csv(path, sep={delimiter!r}).x")
    (tmp_path / "task.py").write_text(f"import pandas\n{source}")
    notice = find_dependence(load_task(tmp_path / "task.py"), str(tmp_path / "rows.csv"))
    assert notice.code == "dependent-rows"


def test_scaling_by_the_second_number_in_a_cell_is_found(tmp_path):
    rule = "values = [int(row.split('/')[1]) for row in rows]\nrows = [value / max(values) for value in values]"
    task, source = prepare(tmp_path, rule)
    cells = [f"120/{60 + row}" for row in range(50)]
    cells[30] = "120/900"
    (tmp_path / "rows.csv").write_text("\n".join(["pressure", *cells]))
    assert find_dependence(task, source).code == "dependent-rows"
