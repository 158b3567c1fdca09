"""`new`, `check`, `run` and `predict` on files that sites write in their own ways.

A site *declares* how its file is written in the `[file]` section of its client.toml.
"""

import csv
import random
import shlex
import tomllib
from pathlib import Path

import pytest
from click.testing import CliRunner

from fedbucket.protocol.settings import read_client, read_federation
from fedbucket.tables.checks.fitness import assess
from fedbucket.tables.checks.verdict import judge_table
from fedbucket.ui.cli import main

CLIENT = Path("study/clients/north.toml")
SEX_CODES = {"female": "6", "male": "4"}


@pytest.fixture(autouse=True)
def _in_scratch(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def cli(*words, status=0):
    # Without color=True, click would strip the escape sequences that one test looks for.
    result = CliRunner().invoke(main, list(map(str, words)), color=True, catch_exceptions=False)
    assert result.exit_code == status, result.output
    return result


def write(name="north.csv", separator=",", **formatters):
    """Write a table of 300 rows. Each keyword argument is a function that reformats the cells of that column."""
    draw = random.Random(0)
    columns = {
        "glucose": lambda: f"{draw.uniform(4, 9):.3f}",
        "weight": lambda: f"{draw.uniform(50, 99):.1f}",
        "seen": lambda: f"2024-{draw.randint(1, 12):02}-{draw.randint(1, 28):02}",
        "sex": lambda: draw.choice(["female", "male"]),
        "outcome": lambda: draw.choice(["alive", "dead"]),
    }
    rows = []
    for _ in range(300):
        row = []
        for column, draw_cell in columns.items():
            reformat = formatters.get(column, str)
            row.append(reformat(draw_cell()))
        rows.append(row)
    Path(name).parent.mkdir(exist_ok=True)
    with Path(name).open("w", newline="", encoding="utf-8") as file:
        csv.writer(file, delimiter=separator).writerows([list(columns), *rows])
    return name


def with_decimal_comma(cell):
    return cell.replace(".", ",")


def as_us_date(cell):
    """Rewrite YYYY-MM-DD as MM/DD/YYYY."""
    year, month, day = cell.split("-")
    return f"{month}/{day}/{year}"


def month_of(cell):
    _year, month, _day = cell.split("-")
    return month


def in_mg_per_dl(cell):
    """Convert a glucose value from mmol/L."""
    return f"{float(cell) * 18:.0f}"


def with_missing_code(cell):
    """Replace a low weight with -999, a common code for a missing value."""
    return "-999" if float(cell) < 55 else cell


def as_code(cell):
    """Write a number's integer part with a leading zero, which suggests a code: "72.5" becomes "072"."""
    return f"0{int(float(cell))}"


def append(path, text):
    path.write_text(path.read_text() + text)


def test_new_declares_each_file_and_names_clients_by_their_folders():
    files = (
        write("north/data.csv"),
        write(
            "south/data.csv",
            "\t",
            glucose=with_decimal_comma,
            weight=with_decimal_comma,
            seen=as_us_date,
            sex=str.upper,
        ),
    )
    cli("new", "study", "--from", *files)
    assert read_client(CLIENT).file is None
    south = read_client(CLIENT.with_stem("south")).file
    assert south.decimal == ","
    assert south.column("seen").date_format == "%m/%d/%Y"
    columns = read_federation(Path("study/federation.toml")).table.columns
    assert columns["seen"].kind == "date"
    assert columns["sex"].levels == ("female", "male")
    cli("check", CLIENT.with_stem("south"))


@pytest.mark.parametrize(
    ("column", "change", "advice"),
    [
        ("weight", as_code, "category"),
        ("sex", lambda cell: cell[0], "levels"),
        ("seen", lambda cell: f"01/{month_of(cell)}/2024", 'date_format = "%d/%m/%Y"'),
    ],
)
def test_new_flags_a_column_that_may_be_misread(column, change, advice):
    printed = cli("new", "study", "--from", write(), write("south.csv", **{column: change})).output
    warnings = [line for line in printed.replace("\n  ", " ").splitlines() if line.startswith("warning: ")]
    # The date column causes an unrelated warning about extrapolation.
    (line,) = (line for line in warnings if "cannot be extrapolated" not in line)
    assert repr(column) in line
    assert advice in line


def test_new_declares_a_missing_code():
    cli("new", "study", "--from", write(), write("south.csv", weight=with_missing_code))
    assert 'missing = ["-999"]' in CLIENT.with_stem("south").read_text()


@pytest.mark.parametrize("declarations", ["", '\n[file]  # ours\nmissing = ["?"]\n[file.columns.sex]\nname = "sex"\n'])
def test_check_fails_until_fix_has_declared_the_file(declarations):
    cli("new", "study", "--from", write())
    append(CLIENT, declarations)
    before = CLIENT.read_text()
    write(glucose=with_decimal_comma, weight=with_decimal_comma, seen=as_us_date)
    assert 'decimal = ","' in cli("check", CLIENT, status=1).output
    assert CLIENT.read_text() == before
    cli("check", CLIENT, "--fix")
    lines_before = set(before.splitlines())
    lines_after = set(CLIENT.read_text().splitlines())
    assert lines_before < lines_after  # lines were added, and none was removed
    assert read_client(CLIENT).file.column("seen").date_format == "%m/%d/%Y"
    cli("check", CLIENT)


def test_fix_does_not_guess_an_ambiguous_date():
    cli("new", "study", "--from", write())
    write(seen=lambda cell: f"{month_of(cell)}/03/2024")
    assert "[file.columns.seen]" in cli("check", CLIENT, "--fix", status=1).output
    append(CLIENT, '[file.columns.seen]\ndate_format = "%m/%d/%Y"\n')
    cli("check", CLIENT)


@pytest.mark.parametrize(
    ("column", "change", "remedy"),
    [
        ("outcome", lambda cell: cell.replace("dead", "died"), 'levels = { died = "dead" }'),
        ("sex", SEX_CODES.get, 'levels = { "6" = "female", "4" = "male" }'),
        ("glucose", in_mg_per_dl, "factor = 0.0555"),  # 1/18, which converts back to mmol/L
        ("weight", lambda cell: f"{cell} kg", "accept = true"),  # uses the column although it is unreadable
    ],
)
def test_check_fails_on_a_lost_class_or_column_until_it_is_declared(column, change, remedy):
    cli("new", "study", "--from", write())
    settings = Path("study/federation.toml")
    described = 'glucose = { unit = "mmol/L", plausible = [2, 30],'
    settings.write_text(settings.read_text().replace("glucose = {", described))
    write(**{column: change})
    assert f"problem: {column!r}" in cli("check", CLIENT, status=1).output
    append(CLIENT, f"[file.columns.{column}]\n{remedy}\n")
    assert "2 to 30 “mmol/L”" in cli("check", CLIENT).output


@pytest.mark.lengthy
def test_a_local_run_stops_on_unfit_data_before_it_spends():
    cli("new", "study", "--from", write())
    write(outcome=lambda cell: cell.replace("dead", "died"))
    assert "'outcome'" in cli("run", "study/federation.toml", "--simulate", "--out", "run", status=1).output
    assert not list(Path("run").rglob("*.safetensors"))


@pytest.mark.lengthy
@pytest.mark.parametrize("model", ["additive", "logistic"])
def test_a_declared_file_trains_and_scores_as_a_clean_one(model):
    cli("new", "study", "--model", model, "--from", write())
    Path("north.csv").rename("clean.csv")
    write(glucose=with_decimal_comma, weight=with_decimal_comma, sex=SEX_CODES.get, outcome=lambda cell: cell[0])
    append(CLIENT, '[file]\ndecimal = ","\n[file.columns]\nsex.levels = { 6 = "female", 4 = "male" }\n')
    append(CLIENT, 'outcome.levels = { a = "alive", d = "dead" }\n')
    cli("run", "study/federation.toml", "--simulate", "--no-baselines", "--rounds", 2, "--out", "run")
    scores = cli("predict", "run", "north.csv", "--client", CLIENT, "--allow-out-of-range").stdout
    assert scores == cli("predict", "run", "clean.csv", "--allow-out-of-range").stdout
    assert len(set(scores.splitlines())) > 100  # a constant model would pass the comparison trivially


def test_control_characters_from_files_are_escaped():
    name = write("north 🏥.csv", sex=lambda cell: f"\x1b[31m{cell}", outcome=lambda cell: f"\x1b[2J{cell}")
    printed = cli("new", "my studies/study", "--from", name).output
    suggested_command = shlex.split(printed.splitlines()[-1])
    assert suggested_command[-1] == "my studies/study/federation.toml"
    client = Path("my studies") / CLIENT
    assert tomllib.loads(client.read_text(encoding="utf-8"))["data"].endswith(name)
    assert "\x1b" not in printed + cli("check", client).output


@pytest.mark.parametrize("remedy", ["factor = 0.1", "accept = true"])
def test_implausible_times_fail_only_the_local_check(remedy):
    """The coordinator chooses the plausible range, so a refusal that it could see would let it probe a site's times."""
    file = write()
    # The weights, 50 to 99, serve as follow-up times.
    cli("new", "study", "--time", "weight", "--event", "outcome=dead", "--from", file)
    settings = Path("study/federation.toml")
    settings.write_text(settings.read_text().replace("weight = {", "weight = { plausible = [0, 10],"))
    assert "'weight': most values lie outside 0 to 10" in cli("check", CLIENT, status=1).output
    # These two checks decide whether the site takes part, which the coordinator sees. So they must find no problem.
    table = read_federation(settings).table
    assert judge_table(file, table).problems == []
    assert assess(file, table).problems == []
    append(CLIENT, f"[file.columns.weight]\n{remedy}\n")
    assert "problem" not in cli("check", CLIENT).output
