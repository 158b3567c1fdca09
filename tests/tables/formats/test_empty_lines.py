"""In a new study, a line without any value is no row."""

import json

import pandas as pd
import pytest

from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings import FileFormat, Table
from fedbucket.tables.formats.sources import Source, read_raw
from fedbucket.tables.rows.columns import read_split
from fedbucket.tables.rows.parsing import read_blocks_to_score
from tests.support.data.workbooks import write_workbook
from tests.support.studies.parties import Parties
from tests.support.ui.command_line import fedbucket

COLUMNS = {"age": {"kind": "numeric"}, "died": {"kind": "category", "levels": ("0", "1")}}
STARTED = Table(version=2, task="classification", target="died", model="additive", columns=COLUMNS)
PATIENTS = "age,died\n" + "".join(f"{30 + row % 50},{int(row % 10 < 3)}\n" for row in range(600))
FRAME = pd.DataFrame({"age": [30, None, None, 40], "note": ["", "", "seen", ""]})


def read_ages(source):
    return [cell for block in read_raw(source, ["age"], skip_empty=True) for cell in block.columns["age"].texts()]


@pytest.mark.parametrize("malformed", ["", "1,2,3,4\n"], ids=["split by Arrow", "split by line"])
@pytest.mark.parametrize("empty", [",", ",,,", " , ", '"",""', '" ",\t', "\xa0,", ",\r"])
def test_a_line_is_judged_by_all_columns(tmp_path, empty, malformed):
    lines = ["age,note", empty, "30,", empty, empty, ",seen", ',""""', ',","', "40,", malformed + empty]
    (tmp_path / "rows.csv").write_bytes("\n".join(lines).encode())
    assert read_ages(Source.of(tmp_path / "rows.csv", FileFormat(skip_malformed=True))) == ["30", "", "", "", "40"]


def test_a_quoted_cell_keeps_its_empty_lines(tmp_path):
    (tmp_path / "rows.csv").write_text('age,note\n"a\n,\nb",\n,\n')
    assert read_ages(Source.of(tmp_path / "rows.csv", FileFormat(multiline=True))) == ["a\n,\nb"]


def test_a_quoted_cell_may_start_with_a_line_break(tmp_path):
    (tmp_path / "rows.csv").write_text('age,note\n"\nleft",1\n')
    assert read_ages(Source.of(tmp_path / "rows.csv", FileFormat(multiline=True))) == ["\nleft"]


def test_the_gap_above_a_workbooks_note_has_no_rows(tmp_path):
    write_workbook(tmp_path / "rows.ods", {"rows": [["age", "died"], [0.0, 0.0], *[["", ""]] * 400, ["", "Checked"]]})
    assert read_ages(tmp_path / "rows.ods") == ["0", ""]


def test_an_empty_case_of_spss_is_no_row(tmp_path):
    pytest.importorskip("pyreadstat").write_sav(FRAME, str(tmp_path / "rows.sav"))
    assert read_ages(tmp_path / "rows.sav") == ["30", "", "40"]


def test_parquet_and_a_single_column_keep_their_rows(tmp_path):
    FRAME.to_parquet(tmp_path / "rows.parquet")
    (tmp_path / "rows.csv").write_text('age\n30\n\n""\n40\n')
    assert read_ages(tmp_path / "rows.parquet") == ["30", "", "", "40"]
    assert read_ages(tmp_path / "rows.csv") == ["30", "", "", "40"]


def test_started_studies_and_predictions_keep_every_line(tmp_path):
    file = tmp_path / "rows.csv"
    file.write_text(PATIENTS + ",\n" * 400)
    assert read_split(file, STARTED).parsed_rows == 1000
    assert read_split(file, STARTED.without_empty_lines()).parsed_rows == 600
    ((scored, _),) = read_blocks_to_score(file, STARTED.without_empty_lines(), [])
    assert len(scored["age"]) == 1000


def count_baseline_rows(folder):
    output = fedbucket("statistics", "study/federation.toml", "--json", cwd=folder).stdout
    return json.loads(output)["baseline"]["lines"][0]["cells"][0]["value"]


@pytest.mark.lengthy
def test_a_site_with_only_empty_lines_answers(tmp_path):
    (tmp_path / "north.csv").write_text(PATIENTS + ",\n" * 400)
    (tmp_path / "west.csv").write_text("age,died\n" + ",\n" * 400)
    fedbucket("new", "study", "--from", "north.csv", "west.csv", "--no-privacy", cwd=tmp_path)
    fedbucket("check", "study/clients/west.toml", cwd=tmp_path)
    assert count_baseline_rows(tmp_path) == pytest.approx(600)


@pytest.mark.lengthy
def test_statistics_of_an_older_draft(tmp_path):
    (tmp_path / "north.csv").write_text(PATIENTS + ",\n" * 400)
    fedbucket("new", "study", "--from", "north.csv", "--no-privacy", cwd=tmp_path)
    draft = tmp_path / "study/federation.toml"
    draft.write_text(draft.read_text().replace("skip_empty_lines = true", ""))
    assert count_baseline_rows(tmp_path) == pytest.approx(600)


def test_a_divided_table_loses_its_empty_lines(tmp_path):
    (tmp_path / "all.csv").write_text(PATIENTS + ",\n" * 400)
    fedbucket("new", "study", "--from", "all.csv", "--sites", 2, cwd=tmp_path)
    assert [len(pd.read_csv(file)) for file in (tmp_path / "study").rglob("*.csv")] == [300, 300]


@pytest.mark.lengthy
def test_a_study_from_a_hand_written_draft_skips_them(tmp_path):
    parties = Parties(tmp_path)
    parties.invite()
    parties.admit("basel")
    with (tmp_path / "basel/rows.csv").open("a") as file:
        file.write(",\n" * 40)
    parties.parent("start federation.toml --name one --purpose Audit --statistics --set table.outcome_required=false")
    assert read_settings(parties.store, "cardio.one").table.skip_empty_lines
    assert "The file has 40 of them" not in parties.run("basel", "approve client.toml --show")


@pytest.mark.parametrize("remark", [[], [["", "checked"]]], ids=["without", "with"])
def test_a_remark_beside_a_single_column_removes_no_row(tmp_path, remark):
    write_workbook(tmp_path / "rows.ods", {"rows": [["age"], [30.0], [""], [""], *remark, [40.0]]})
    assert read_ages(tmp_path / "rows.ods") == ["30", "", "", *[""] * len(remark), "40"]


def test_an_exported_remark_beside_a_single_column_removes_no_row(tmp_path):
    (tmp_path / "rows.csv").write_text("age,\n30,\n,\n40,checked\n")
    assert read_ages(tmp_path / "rows.csv") == ["30", "", "40"]
