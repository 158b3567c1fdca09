"""Table studies without code: `new --from`, private statistics, and the messages about unsuitable files.

`table.learned` lists the columns whose ranges or levels `new` took from the data. `statistics` replaces those with
values from noised counts.
"""

import json
import re
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fedbucket.client.ledger.ledger import Ledger, events_of
from fedbucket.client.privacy.accounting import epsilon
from fedbucket.protocol.settings import read_federation
from fedbucket.reports.runs.folder import RunFolder
from fedbucket.reports.runs.lock import lock_run
from fedbucket.table_models.statistics.estimates import apply_private_ranges, plan_statistics_study
from fedbucket.table_models.sums.learner import run_in_memory
from fedbucket.tables.rows.columns import Split, read_split
from tests.support.ui import loan_tables
from tests.support.ui.loan_tables import RunCli, write

run_cli = loan_tables.run_cli


@pytest.mark.lengthy
def test_new_federation_runs_without_edits(run_cli: RunCli) -> None:
    files = [write("north", 300), write("south", 200, seed=1)]
    output = run_cli("new", "loans", "--model", "logistic", "--from", *files)
    assert "Classification of 'outcome'" in output
    assert "Inputs   months, " in output
    assert "'patient_id' identifies 250 persons" in output  # `write` gives each person two rows
    assert "'comment': it is an identifier, or free text" in output
    table = read_federation(Path("loans/federation.toml")).table
    assert table is not None
    assert {name: column.kind for name, column in table.columns.items()} == {
        "outcome": "category",
        "months": "numeric",
        "purpose": "category",
        "since": "date",
    }
    assert table.learned == ("months", "purpose", "since"), "these columns' ranges or levels come from the data"
    path = Path("loans/federation.toml")
    path.write_text(path.read_text().replace("rounds = 15", "rounds = 2"))
    Path("loans/local.toml").write_text("baselines = false")
    summary = json.loads(run_cli("run", path, "--json"))
    assert summary["privacy"]["epsilon"] == 4
    assert set(summary["by_client"]) == {"north", "south"}, "the model is evaluated on each site's held-out rows"


def test_a_column_that_one_file_lacks_is_named(run_cli: RunCli) -> None:
    Path("a.csv").write_text("age,drugs,outcome\n" + "50,1,good\n61,2,bad\n" * 20)
    Path("b.csv").write_text("age,outcome\n" + "50,good\n61,bad\n" * 20)
    output = run_cli("new", "loans", "--model", "logistic", "--from", "a.csv", "b.csv")
    assert "'drugs': it is not in all files" in output


def unmasked_count_error(sites: int) -> float:
    """Return the standard deviation of a noised count of loans, if every site adds the full noise itself."""
    noise_multiplier = 3.73  # for ε = 1 and δ = 1e-5
    columns = 4  # a row adds 1 to one count per column
    budget_share = 0.5  # the other half pays for the rounds that find the ranges
    return noise_multiplier * np.sqrt(sites * columns / budget_share)


@pytest.mark.lengthy
def test_statistics_have_the_expected_noise_and_charge(run_cli: RunCli) -> None:
    files = [write("north", 300), write("south", 200, seed=1)]
    run_cli("new", "loans", "--model", "logistic", "--from", *files)
    settings = read_federation(Path("loans/federation.toml"))
    assert settings.table is not None
    report = json.loads(run_cli("statistics", "loans/federation.toml", "--json"))
    parts = [rows.values for file in files for rows in read_split(file, settings.table)]
    for name in ("purpose", "outcome"):
        noisy_counts = np.array(list(report["columns"][name]["counts"].values()))
        true_counts = sum(np.bincount(part[name], minlength=len(noisy_counts)) for part in parts)
        assert np.abs(noisy_counts - true_counts).max() < 5 * report["error"]
    assert report["error"] == pytest.approx(unmasked_count_error(sites=2), rel=0.01)
    state = RunFolder(Path("runs/loans")).state("north")
    _, charges, _ = Ledger(state, "data").read()
    assert epsilon(events_of(charges), 1e-5) == pytest.approx(1, abs=1e-3)


@pytest.mark.lengthy
def test_pure_noise_yields_no_range(run_cli: RunCli) -> None:
    run_cli("new", "loans", "--model", "logistic", "--from", write("north", 300))
    study = plan_statistics_study(read_federation(Path("loans/federation.toml")), epsilon=1.0)
    draw = np.random.default_rng(0)
    changed_ranges = 0
    no_rows = read_split(Path("north.csv"), study.table).training.take(slice(0))
    for _ in range(60):
        pure_noise = run_in_memory(study.learner, Split(no_rows, no_rows), draw.standard_normal)
        after = apply_private_ranges(study, pure_noise)
        if after.columns["months"] != study.table.columns["months"]:
            changed_ranges += 1
    assert changed_ranges <= 1


@pytest.mark.lengthy
@pytest.mark.parametrize("model", ["additive", "logistic"])
def test_statistics_resolve_narrow_and_binary_columns(run_cli: RunCli, model: str) -> None:
    draw = np.random.default_rng(0)
    for name in ("north", "south"):
        rows = []
        for row in range(3000):
            ph = draw.normal(7.4, 0.08)
            treated = 1 if draw.random() < 0.75 else 0
            target = row % 2
            rows.append(f"{ph:.3f},{treated},{target}")
        Path(f"{name}.csv").write_text("\n".join(["ph,treated,target", *rows]))
    run_cli("new", "study", "--model", model, "--from", "north.csv", "south.csv")
    columns = json.loads(run_cli("statistics", "study/federation.toml", "--json"))["columns"]
    quartiles = [float(columns["ph"]["quantiles"][share]) for share in ("0.25", "0.5", "0.75")]
    assert quartiles == pytest.approx([7.346, 7.4, 7.454], abs=0.03)  # 7.4 ± 0.674 standard deviations
    if model == "logistic":
        assert columns["treated"]["range"][0] <= 0
        assert 1 <= columns["treated"]["range"][1] < 3
        assert 6 < columns["ph"]["range"][0] < columns["ph"]["range"][1] < 9


@pytest.mark.lengthy
def test_statistics_run_and_start_work_on_the_additive_model(run_cli: RunCli, caplog) -> None:
    run_cli("new", "loans", "--from", write("north", 300), write("south", 200, seed=1))
    path = Path("loans/federation.toml")
    table = read_federation(path).table
    assert table.model == "additive"
    assert table.version == 2
    assert table.learned == ()
    assert table.columns["months"].range is None
    run_cli("statistics", path)
    summary = json.loads(run_cli("run", path, "--rounds", 3, "--set", "train.learning_rate=2", "--json"))
    assert summary["rounds"] == 11  # three to fit, and eight for other steps, such as ranges and evaluation
    assert summary["settings"]["rounds"] == 3
    assert "does not use train.learning_rate" in caplog.text
    assert set(summary["by_client"]["north"]["metrics"]) >= {"constant", "alone", "federated", "pooled", "personalized"}
    parent = Path("bucket").resolve().as_uri()
    # `--rounds` did not change the file, which still has the default of 15 fitting rounds, plus the same eight.
    assert "23 rounds" in run_cli("start", path, "--parent", parent, "--task", "table", "--verbose")


def test_a_custom_task_is_refused_with_the_additive_model(run_cli: RunCli) -> None:
    run_cli("new", "loans", "--from", write("north", 300))
    client_file = Path("loans/clients/north.toml")
    client_file.write_text(client_file.read_text().replace('task = "table"', 'task = "../task.py"'))
    Path("loans/task.py").write_text("")
    assert "--model" in run_cli("run", "loans/federation.toml", status=1)


def test_model_must_suit_the_target(run_cli: RunCli) -> None:
    assert "classification" in run_cli("new", "loans", "--model", "linear", "--from", write("north", 100), status=1)
    assert not Path("loans").exists()


@pytest.mark.lengthy
def test_statistics_replace_only_learned_ranges(run_cli: RunCli) -> None:
    run_cli("new", "loans", "--model", "logistic", "--from", write("north", 900), write("south", 900, seed=1))
    path = Path("loans/federation.toml")
    # Remove "since" from `learned`, so that its range counts as agreed. Give "months" a range that is easy to spot.
    path.write_text(path.read_text().replace('"since"', "").replace("range = [2, 70]", "range = [1, 71]"))
    before = read_federation(path)
    run_cli("statistics", path)
    after = read_federation(path)
    assert before.table is not None
    assert after.table is not None
    assert after.table.learned == ()
    assert after.table.columns["since"] == before.table.columns["since"]
    assert after.table.columns["months"].model_dump()["range"][1] != 71, "the noised counts give a new range"
    assert after.table.columns["purpose"].model_dump()["levels"] == ("car", "house", "school")
    assert after.model_copy(update={"table": None}).to_bytes() == before.model_copy(update={"table": None}).to_bytes()
    assert "± " in Path("runs/loans/statistics.html").read_text()


@pytest.mark.lengthy
def test_statistics_preserve_comments_and_agreed_values(run_cli: RunCli) -> None:
    run_cli("new", "loans", "--model", "logistic", "--from", write("north", 900), write("south", 900, seed=1))
    path = Path("loans/federation.toml")
    text = (
        path.read_text()
        .replace("[table.columns]", "  [ table.columns ]  # ours")
        .replace("[[client]]", "# who\n[[client]]", 1)
    )
    # Add an agreed value and a comment to the line that defines "months".
    text = re.sub(r"(months = \{.*) \}", r"\1, missing = 1.0 }  # in {months}", text)
    path.write_text(text)
    run_cli("statistics", path)
    new_text = path.read_text()
    assert "  [ table.columns ]  # ours\n" in new_text
    assert "\n# who\n[[client]]" in new_text
    assert re.search(r"months = \{ .*, missing = 1 \}  # in \{months\}\n", new_text)
    changed = [line for line in text.splitlines() if line not in new_text.splitlines()]
    assert all(re.match(r"learned|months|purpose|since|# |$", line) for line in changed), changed


@pytest.mark.lengthy
def test_statistics_refuse_a_locked_run(run_cli: RunCli) -> None:
    run_cli("new", "loans", "--model", "logistic", "--from", write("north", 300))
    Path("runs/loans").mkdir(parents=True)
    with lock_run(RunFolder(Path("runs/loans").resolve())):
        assert "another process runs this study" in run_cli("statistics", "loans/federation.toml", status=1)


@pytest.mark.lengthy
def test_statistics_take_any_name_of_a_column(run_cli: RunCli) -> None:
    files = [write("north", 300), write("south", 300, seed=1)]
    for file in files:
        file.write_text(file.read_text().replace("months", "months [1..70]", 1))
    run_cli("new", "loans", "--model", "logistic", "--from", *files)
    run_cli("statistics", "loans/federation.toml")
    assert read_federation(Path("loans/federation.toml")).table is not None


@pytest.mark.lengthy
def test_statistics_remove_a_level_without_rows(run_cli: RunCli) -> None:
    north = write("north", 900)
    run_cli("new", "loans", "--model", "logistic", "--from", north, write("south", 900, seed=1))
    path = Path("loans/federation.toml")
    path.write_text(path.read_text().replace('["car",', '["Mrs. Smith\'s boat", "car",'))
    output = run_cli("statistics", path)
    assert "Smith" not in path.read_text()
    assert "Smith" not in output
    assert "Smith" not in Path("runs/loans/statistics.html").read_text()
    assert "Smith" not in run_cli("statistics", path, "--json")


def test_rare_class_is_not_published(run_cli: RunCli) -> None:
    file = write("north", 300)
    file.write_text(file.read_text() + "999,12,car,01.01.2010,remark,Mrs. Smith left\n")
    output = run_cli("new", "loans", "--model", "logistic", "--from", file, write("south", 200, seed=1))
    assert "the rows with 'Mrs. Smith left' as 'outcome'" in output
    assert "Smith" not in Path("loans/federation.toml").read_text()


def test_none_is_a_level_in_text_and_missing_in_numbers(run_cli: RunCli) -> None:
    rows = []
    for row in range(90):
        age = "none" if row % 9 == 0 else row % 60
        smear = "+-"[row % 2]
        target = ("none", "mild", "")[row % 3]
        rows.append(f"{age},{smear},{target}")
    Path("table.csv").write_text("\n".join(["age,smear,target", *rows]))
    run_cli("new", "loans", "--model", "logistic", "--from", "table.csv")
    columns = read_federation(Path("loans/federation.toml")).table.columns
    assert [columns[name].levels for name in ("smear", "target")] == [("+", "-"), ("mild", "none")]
    assert columns["age"].kind == "numeric"


def test_spreadsheet_artifacts_are_ignored(run_cli: RunCli) -> None:
    rows = []
    for row in range(600):
        months = row % 7
        relapse = "yes" if row >= 300 else "no"
        rows.append(f"{row};{months};{relapse};")
    Path("table.csv").write_text("\n".join(["sep=;", ";months;relapse;", *rows]))
    output = run_cli("new", "loans", "--model", "logistic", "--from", "table.csv")
    assert "Classification of 'relapse'" in output
    assert "Inputs   months\n" in output
    assert "'column 1': it is an identifier" in output


def test_row_numbers_are_detected_across_files(run_cli: RunCli) -> None:
    for name, months in {"north": 7, "south": 9}.items():
        rows = [f"{row},{row % months},{row % 2}" for row in range(400)]
        Path(f"{name}.csv").write_text("\n".join(["place,months,relapse", *rows]))
    output = run_cli("new", "loans", "--from", "north.csv", "south.csv")
    assert "'place': it is an identifier: it counts the rows" in output


@pytest.mark.parametrize(("largest", "is_identifier"), [(1500, True), (10**7, False)])
def test_row_numbers_with_gaps_differ_from_amounts(run_cli: RunCli, largest, is_identifier) -> None:
    """600 amounts below 1,500 would repeat by chance, so distinct ones are row numbers. Below 10⁷, they would not."""
    numbers = np.random.default_rng(0).choice(largest, 600, replace=False)
    rows = [f"{number},{row % 7},{row % 2}" for row, number in enumerate(numbers)]
    Path("north.csv").write_text("\n".join(["place,months,relapse", *rows]))
    is_reported = "'place': it is an identifier" in run_cli("new", "loans", "--from", "north.csv")
    assert is_reported == is_identifier


def test_decimal_commas_and_detection_limits_are_numbers(run_cli: RunCli) -> None:
    values = ['"0,79"', '"1,530"', '"12,5"']
    rows = []
    for row in range(120):
        crp = "<5" if row % 9 == 0 else row % 80
        target = "" if row % 4 == 0 else row % 2
        rows.append(f"{values[row % 3]},{crp},{target}")
    Path("table.csv").write_text("\n".join(["bili,crp,target", *rows]))
    output = run_cli("new", "loans", "--model", "logistic", "--from", "table.csv").replace("\xa0", " ")
    columns = read_federation(Path("loans/federation.toml")).table.columns
    assert columns["bili"].range == (0.79, 12.5)
    assert columns["crp"].kind == "numeric"
    assert 'decimal = ","' in Path("loans/clients/table.toml").read_text()
    assert "30 rows without a value in 'target'" in " ".join(output.split())


@pytest.mark.lengthy
def test_client_without_budget_is_left_out_of_the_counts(run_cli: RunCli) -> None:
    files = write("a", 100), write("b", 100, seed=1), write("c", 1000, seed=2)
    run_cli("new", "loans", "--model", "logistic", "--no-secure-aggregation", "--from", *files)
    # Lower c's budget below ε = 1, the cost of the statistics.
    client_c = Path("loans/clients/c.toml")
    client_c.write_text(client_c.read_text().replace("epsilon = 5.0 ", "epsilon = 0.5 "))
    report = json.loads(run_cli("statistics", "loans/federation.toml", "--json"))
    assert report["clients"] == ["a", "b"]
    assert report["not_counted"] == ["c"]
    counts = report["columns"]["outcome"]["counts"]
    # The counts are noisy, but they come from the 200 rows of a and b, and are not scaled up to all 1,200 rows.
    assert 60 <= counts["good"] + counts["bad"] <= 260
    assert abs(counts["other"]) < 6 * report["error"], "no row has another outcome, so this count is pure noise"


@pytest.mark.lengthy
def test_statistics_inherit_secure_aggregation(run_cli: RunCli) -> None:
    files = [write(name, 200, seed) for seed, name in enumerate(["a", "b", "c", "d"])]
    run_cli("new", "loans", "--model", "logistic", "--from", *files)
    path = Path("loans/federation.toml")
    report = json.loads(run_cli("statistics", path, "--json"))
    assert report["error"] < unmasked_count_error(sites=4), "sites share the noise"
    assert report["columns"]["outcome"]["counts"]["good"] == pytest.approx(300, abs=200)
    (run,) = Path("runs/loans").glob("loans-counts-*")
    updates = list(run.rglob("updates/*/*.safetensors"))
    assert len(updates) == 4 * 4, "four sites, four rounds"
    assert all(b'"masked"' in update.read_bytes() for update in updates)


def format_valid_row(number: int) -> str:
    x = number / 7
    category = "a" if number % 2 == 0 else "b"
    target = "no" if number % 3 == 0 else "yes"
    return f"{x:.3f},{category},{target}\n"


ROWS = "".join(format_valid_row(number) for number in range(60))
FREE_TEXT_ROWS = "".join(f"1,a,no {row} at all\n" for row in range(99))
IDENTIFIER_ROWS = "".join(f"i{row},k{row},{row % 2}\n" for row in range(60))
WIDE_HEADER = ",".join(f"c{column}" for column in range(10_000))


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        (b"PK\x03\x04" + bytes(99), "expected a readable table file"),
        (
            b"x,c,target\n" + ROWS.encode() + b"1,a\n",
            "line 62: expected 3 cells, as in the header, got 2",
        ),
        (
            ("x,c,target\n" + ROWS.replace("no", "yes")).encode(),
            "'target' has 'yes' in every row: name another",
        ),
        (b"x,c,target\n", "a header and no rows"),
        (b"x,c,target\n" + FREE_TEXT_ROWS.encode(), "has 99 different texts"),
        (b"id,key,target\n" + IDENTIFIER_ROWS.encode(), "is an identifier"),
        (f"{WIDE_HEADER}\n{WIDE_HEADER.replace('c', '')}\n".encode(), "expected at most 2,000 columns, got 10,000"),
    ],
    ids=["no table", "a short row", "one class", "no rows", "free text", "identifiers only", "10,000 columns"],
)
def test_invalid_file_gives_a_short_error_and_no_output(content: bytes, expected: str, run_cli: RunCli) -> None:
    Path("table.csv").write_bytes(content)
    output = run_cli("new", "loans", "--model", "logistic", "--from", "table.csv", status=1)
    assert expected in output
    assert re.match(r"Error: (--target: |--from: )?table\.csv[:,]", output)
    assert len(output.splitlines()) == 1
    assert not Path("loans").exists()


@pytest.mark.lengthy
def test_check_lists_missing_and_extra_columns(run_cli: RunCli) -> None:
    file = write("north", 300)
    run_cli("new", "loans", "--model", "logistic", "--from", file, write("south", 200, seed=1))
    assert "north.csv fits what was agreed for loans; nothing was sent" in run_cli("check", "loans/clients/north.toml")
    header, *rows = file.read_text().replace("months", "term").splitlines()
    widened_rows = [f"{row},x" for row in rows]
    file.write_text("\n".join([f"{header},race", *widened_rows]))
    output = run_cli("check", "loans/clients/north.toml", status=1)
    assert "lacks agreed columns: months" in output
    assert "not in the schema: term, comment and race" in output
    assert "'months' is missing" in run_cli("run", "loans/federation.toml", status=1)
    assert not Path("runs/loans/buckets").exists(), "the run did not start"


@pytest.mark.lengthy
def test_declared_count_may_include_held_out_rows(run_cli: RunCli) -> None:
    file = write("north", 300)
    run_cli("new", "loans", "--model", "logistic", "--from", file)
    settings = Path("loans/federation.toml")
    original = settings.read_text()
    warning = "any new declaration is public"
    settings.write_text(re.sub(r"examples = \d+", "examples = 300", original))
    assert warning not in run_cli("check", "loans/clients/north.toml")
    settings.write_text(re.sub(r"examples = \d+", "examples = 600", original))
    assert warning in run_cli("check", "loans/clients/north.toml")


def test_check_counts_outliers_and_rows_per_person(run_cli: RunCli) -> None:
    file = write("north", 300)
    run_cli("new", "loans", "--model", "logistic", "--from", file, write("south", 200, seed=1))
    # Patient 100 gets a third row, with values outside the schema, and a fourth row without months or a target.
    file.write_text(file.read_text() + "100,999,boat,,-,good\n100,,car,,-,\n")
    report: dict[str, Any] = json.loads(run_cli("check", "loans/clients/north.toml", "--json"))
    assert report["columns"]["months"] == {"missing": 1, "outside": 1, "unreadable": 0}
    assert report["columns"]["purpose"]["outside"] == 1
    assert report["without_target"] == 1
    assert report["people"] == {"patient_id": 4}  # the largest number of rows of one person
    assert report["epsilon_of_most_rows"] > 3 * report["epsilon"]
    assert report["rows"] == report["trained"] + report["held_out"] + report["without_target"] == 302


def test_a_column_in_another_unit_does_not_fit(run_cli: RunCli) -> None:
    """For example, months that a site recorded as days."""
    run_cli("new", "loans", "--model", "logistic", "--from", write("north", 200), write("south", 200, seed=1))
    table = Path("north.csv")
    header, *rows = table.read_text().splitlines()
    cells = [row.split(",") for row in rows]
    rescaled = [",".join([patient, f"{months}000", *rest]) for patient, months, *rest in cells[1:]]
    table.write_text("\n".join([header, rows[0], *rescaled]))  # one row is still as it was
    output = run_cli("check", "loans/clients/north.toml", status=1)
    assert "do not match the schema in months:" in output


def test_unknown_levels_fail_the_check(run_cli: RunCli) -> None:
    run_cli("new", "loans", "--model", "logistic", "--from", write("north", 200), write("south", 200, seed=1))
    path = Path("loans/federation.toml")
    path.write_text(re.sub(r'levels = \["car".*?\]', 'levels = ["boat"]', path.read_text()))
    assert "do not match the schema in purpose" in run_cli("check", "loans/clients/north.toml", status=1)


def test_check_detects_dependence_between_rows(run_cli: RunCli) -> None:
    run_cli("new", "loans", "--model", "logistic", "--from", write("north", 300), write("south", 200, seed=1))
    task = Path(__file__).parents[4] / "fedbucket/networks/pytorch/on_tables/table_task.py"
    centring_task = task.read_text().replace(
        "rows.inputs[in_split])", "rows.inputs[in_split] - rows.inputs.mean(axis=0))"
    )
    assert centring_task != task.read_text()
    Path("loans/task.py").write_text(centring_task)
    client_file = Path("loans/clients/north.toml")
    client_file.write_text(client_file.read_text().replace('task = "table"', 'task = "../task.py"'))
    assert "changes the values of other rows" in run_cli("check", client_file, status=1)


def test_private_study_refuses_learned_ranges(run_cli: RunCli) -> None:
    run_cli("new", "loans", "--model", "logistic", "--from", write("north", 300), write("south", 200, seed=1))
    arguments = ("start", "loans/federation.toml", "--parent", f"file://{Path.cwd()}/parent", "--task", "table")
    output = run_cli(*arguments, status=1)
    assert "table.learned: the ranges or levels of months, purpose, since come from data" in output
    assert not Path("parent").exists()
    path = Path("loans/federation.toml")
    path.write_text(re.sub(r"^learned = .*$", "learned = []", path.read_text(), flags=re.MULTILINE))
    assert "settings_sha256" in run_cli(*arguments)
