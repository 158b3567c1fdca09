"""`new`, `check`, `run`, `predict`, `join` and `approve` on files as offices save them."""

import csv
import io
import tomllib

import pytest

from tests.support.data.orders import HEADER, draw_orders, list_refs, save, sum_orders
from tests.support.data.workbooks import write_xlsx
from tests.support.studies.parties import Parties
from tests.support.ui.command_line import fedbucket

pytestmark = pytest.mark.lengthy

ROWS = draw_orders(300)
NEW_ROWS = draw_orders(40, seed=7)
TARGET = ("--target", "returned", "--no-privacy")


def run(folder, *arguments, status=0):
    done = fedbucket(*arguments, cwd=folder, status=status)
    return " ".join((done.stdout + done.stderr).split())


def read_toml(path):
    return tomllib.loads(path.read_text())


def test_new_stops_at_several_sheets_and_reads_the_named_ones(tmp_path):
    write_xlsx(tmp_path / "a.xlsx", May=[HEADER, *ROWS[:100]], June=[HEADER, *ROWS[100:]], Notes=[["read me"]])
    write_xlsx(tmp_path / "b.xlsx", Sheet1=[HEADER, *NEW_ROWS])
    new = ("new", "study", "--from", "a.xlsx", "b.xlsx", *TARGET)
    assert "'May' and 'June' have the columns" in run(tmp_path, *new, status=1)
    assert "sheet 'Mai'" in run(tmp_path, *new, "--sheet", "Mai", status=1)
    line = "a.xlsx: 300 rows from the sheets 'May' and 'June'; not read: 'Notes'; declared: sheet = [\"May\", \"June\"]"
    output = run(tmp_path, *new, "--sheet", "May", "--sheet", "June")
    assert line in output
    assert "b.xlsx: 40 rows from the sheet 'Sheet1'" in output
    assert line in run(tmp_path, "check", "study/clients/a.toml")


def test_new_finds_the_data_beside_their_codebook_and_a_summary(tmp_path):
    codebook = [["name", "type", "label", "unit", "levels"], *([name, "number", name.title()] for name in HEADER)]
    summary = [["depot", *"abcdefgh"], ["east", *range(8)]]
    write_xlsx(tmp_path / "a.xlsx", Codebook=codebook, Summary=summary, Orders=[HEADER, *ROWS])
    assert "300 rows from the sheet 'Orders'" in run(tmp_path, "new", "study", "--from", "a.xlsx", *TARGET)


def test_a_sheet_that_is_added_later_stops_the_run(tmp_path):
    write_xlsx(tmp_path / "a.xlsx", May=[HEADER, *ROWS], Notes=[["read me"]])
    run(tmp_path, "new", "study", "--from", "a.xlsx", *TARGET)
    write_xlsx(tmp_path / "a.xlsx", May=[HEADER, *ROWS], June=[HEADER, *NEW_ROWS])
    assert "'June'" in run(tmp_path, "run", "study/federation.toml", "--simulate", status=1)


def test_a_skipped_total_and_a_note_give_the_clean_study(tmp_path):
    for name, extra in {"clean": [], "office": [sum_orders(ROWS), [], ["Source: sales"]]}.items():
        save(tmp_path / name / "a.xlsx", [HEADER, *ROWS, *extra])
    new = ("new", "study", "--from", "a.xlsx", "--target", "price", "--model", "glm", "--no-privacy")
    assert "row 302: 'Total |" in run(tmp_path / "office", *new, status=1)
    run(tmp_path / "office", *new, "--skip-row", "Total")
    run(tmp_path / "clean", *new)
    assert read_toml(tmp_path / "office/study/federation.toml") == read_toml(tmp_path / "clean/study/federation.toml")
    client = tmp_path / "office/study/clients/a.toml"
    assert read_toml(client)["file"] == {"skip_rows": ["Total", "Source: sales"]}
    client.write_text(client.read_text().replace('"Total", ', ""))
    assert "row 302: 'Total |" in run(tmp_path / "office", "check", client, status=1)


@pytest.mark.parametrize(
    "note",
    [
        [[None, "Source: sales"]],
        [[], [None, "provisional"], [None, "* see annex 2"]],
        [["Source:", "sales"], ["Checked by", "audit"]],
    ],
)
def test_a_footnote_in_the_site_column_is_no_site(tmp_path, note):
    save(tmp_path / "all.csv", [HEADER, *ROWS, *note])
    output = run(tmp_path, "new", "study", "--from", "all.csv", "--site-column", "depot", *TARGET)
    clients = read_toml(tmp_path / "study/federation.toml")["client"]
    assert [client["id"] for client in clients] == ["east", "north", "west"]
    assert "all.csv: 300 rows; skipped:" in output


def test_new_stops_at_a_copy_of_a_sites_file(tmp_path):
    files = [save(tmp_path / name, [HEADER, *ROWS]).name for name in ("a.csv", "a (1).csv")]
    assert "a (1).csv repeats a.csv" in run(tmp_path, "new", "study", "--from", *files, *TARGET, status=1)


@pytest.mark.parametrize("division", [(), ("--sites", 2)])
def test_new_does_not_leave_out_a_column_of_formulas(tmp_path, division):
    save(tmp_path / "a.xlsx", [HEADER, *([*row[:3], "=2*3", *row[4:]] for row in ROWS)])
    new = ("new", "study", "--from", "a.xlsx", *division, *TARGET)
    assert "'price' has a formula" in run(tmp_path, *new, status=1)
    run(tmp_path, *new, "--input", "weight", "--input", "discount")


def test_new_names_the_percent_format(tmp_path):
    save(tmp_path / "a.csv", [HEADER, *([*row[:4], f"{row[4]}%", row[5]] for row in ROWS)])
    save(tmp_path / "b.xlsx", [HEADER, *([*row[:4], row[4] / 100, row[5]] for row in NEW_ROWS)])
    assert "percent format" in run(tmp_path, "new", "study", "--from", "a.csv", "b.xlsx", *TARGET, status=1)


@pytest.fixture(scope="module")
def study(tmp_path_factory):
    """The folder of a finished study, whose one site has a footer."""
    folder = tmp_path_factory.mktemp("orders")
    path = save(folder / "a.csv", [HEADER, *ROWS])
    path.write_text(path.read_text() + "Source: sales\n")
    run(folder, "new", "study", "--from", "a.csv", *TARGET)
    run(folder, "run", "study/federation.toml", "--simulate", "--no-baselines")
    return folder


def predict(study, table, *options):
    output = fedbucket("predict", "runs/study", table, "--keep", "ref", *options, cwd=study).stdout
    return [(row["ref"], row["prediction"], row["probability_yes"]) for row in csv.DictReader(io.StringIO(output))]


@pytest.fixture(scope="module")
def expected(study):
    predictions = predict(study, save(study / "clean.csv", [HEADER, *NEW_ROWS]))
    assert [ref for ref, _, risk in predictions if risk] == list_refs(NEW_ROWS)
    return predictions


def test_predict_reads_the_named_sheets(study, expected, tmp_path):
    path = write_xlsx(tmp_path / "b.xlsx", May=[HEADER, *NEW_ROWS[:25]], June=[HEADER, *NEW_ROWS[25:]])
    assert "'May' and 'June'" in run(study, "predict", "runs/study", path, status=1)
    assert predict(study, path, "--sheet", "May", "--sheet", "June") == expected
    assert "not read: 'June'" in run(study, "predict", "runs/study", path, "--sheet", "May")


@pytest.mark.parametrize("name", ["b.csv", "b.xlsx"])
def test_lines_without_a_readable_input_keep_an_empty_row(study, expected, tmp_path, name):
    lines = [HEADER, [None, None, "kg", "EUR", "%"], *NEW_ROWS[:9], [], *NEW_ROWS[9:], ["Checked"]]
    blank = ("", "", "")
    assert predict(study, save(tmp_path / name, lines)) == [
        blank,
        *expected[:9],
        blank,
        *expected[9:],
        ("Checked", "", ""),
    ]


def test_predict_stops_at_a_total(study, expected, tmp_path):
    path = save(tmp_path / "b.csv", [HEADER, *NEW_ROWS, sum_orders(NEW_ROWS)])
    assert "line 42" in run(study, "predict", "runs/study", path, status=1)
    assert predict(study, path, "--skip-row", "Total") == expected


@pytest.mark.parametrize("setting", ["footer", "skip_malformed"])
def test_predict_drops_a_footer_but_no_record(study, expected, tmp_path, setting):
    client = tmp_path / "client.toml"
    client.write_text((study / "study/clients/a.toml").read_text().replace("footer = true", f"{setting} = true"))
    assert read_toml(client)["file"] == {setting: True}
    path = save(tmp_path / "b.csv", [HEADER, *NEW_ROWS])
    path.write_text(path.read_text() + "(40 rows)\n")
    assert predict(study, path, "--client", client) == expected
    path.write_text(path.read_text().replace("R70003,", "R70003,Old Town,"))
    assert "line 5" in run(study, "predict", "runs/study", path, "--client", client, status=1)


def test_predict_stops_at_a_much_smaller_unit(study, tmp_path):
    path = save(tmp_path / "b.xlsx", [HEADER, *([*row[:4], row[4] / 100, row[5]] for row in NEW_ROWS)])
    output = run(study, "predict", "runs/study", path, status=1)
    assert "'discount' is typically about 0." in output
    assert "percent format" in output
    assert len(predict(study, path, "--allow-out-of-range")) == 40


def test_a_clean_file_with_its_outcome_gets_no_declaration(study):
    assert "[file]" not in run(study, "predict", "runs/study", save(study / "clean.csv", [HEADER, *NEW_ROWS]))


def test_a_folder_to_score_needs_only_the_inputs(study, expected, tmp_path):
    save(tmp_path / "1.csv", [HEADER, *NEW_ROWS[:20]])
    save(tmp_path / "2.csv", [line[:-1] for line in [HEADER, *NEW_ROWS[20:]]])
    assert predict(study, tmp_path) == expected


def test_join_writes_the_settings_in_which_to_declare_the_sheets(tmp_path):
    parties = Parties(tmp_path)
    parties.invite()
    stays = [[days % 30, "yes" if days % 3 else "no"] for days in range(90)]
    total = [sum(days for days, _ in stays[40:])]
    (tmp_path / "basel").mkdir()
    header = ["days", "readmitted"]
    write_xlsx(tmp_path / "basel/a.xlsx", May=[header, *stays[:40]], June=[header, *stays[40:], total])
    join = f"join {parties.invitation} --id basel --data a.xlsx --budget 10"
    assert "'May' and 'June'" in parties.run("basel", join, status=1)
    with (tmp_path / "basel/client.toml").open("a") as file:
        file.write('\n[file]\nsheet = ["May", "June"]\n')
    output = parties.run("basel", join)
    assert "91 rows" in output
    assert "sums up other rows" in output
