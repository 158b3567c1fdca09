"""A site with another unit or order of dates is warned, although the draft comes from another site's file."""

import json

import numpy as np
import pytest

from fedbucket.local.run import run_federation
from fedbucket.protocol.privacy.statement import privacy_statement
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings import FileFormat
from fedbucket.studies.propose.disclosure import list_public_facts
from fedbucket.table_models.regression.planning.proposal import RegressionRequest
from fedbucket.tables.checks.verdict import judge_table
from fedbucket.tables.formats.sources import Source
from tests.support.data.site_tables import draft_study, join_notices, write_columns
from tests.support.studies.parties import DRAFT, Parties
from tests.support.ui.command_line import fedbucket

ROWS = np.arange(200)
PILOT = {"days": 20 * (ROWS % 100) + 10, "share": (ROWS % 60) / 100, "grade": ROWS % 10, "died": ROWS % 2}


@pytest.fixture(scope="module")
def settings(tmp_path_factory):
    request = RegressionRequest(time="days", event="died")
    return draft_study(tmp_path_factory.mktemp("pilot"), [PILOT], request).settings


def list_doubts(folder, table, cells, **declared):
    source = Source.of(write_columns(folder / "member.csv", cells), FileFormat(**declared))
    fitness = judge_table(source, table)
    assert fitness.problems == []
    return fitness.doubts


def test_sizes_are_rounded_and_disclosed(settings):
    assert settings.table.typical_sizes == {"days": 1000, "share": 0.3}
    assert "'share' 0.3" in " ".join(list_public_facts(settings))
    assert "typical sizes" in str(privacy_statement(settings))


@pytest.mark.parametrize(("rows", "sizes"), [(99, {}), (100, {"debt": 30, "cost": 10})])
def test_a_size_ignores_zeros_signs_and_placeholders(tmp_path, rows, sizes):
    row = np.arange(rows)
    columns = {"debt": np.where(row < 20, -20 - row, 0), "cost": np.where(row < 20, row, 365243), "died": row % 2}
    assert draft_study(tmp_path, [columns]).settings.table.typical_sizes == sizes


@pytest.mark.parametrize(("factor", "doubts"), [(1, 0), (7.5, 0), (1 / 7, 0), (9, 1), (1 / 9, 1), (1e12, 1)])
def test_an_eightfold_size_warns_and_never_refuses(tmp_path, settings, factor, doubts):
    columns = PILOT | {"share": PILOT["share"] * factor}
    assert len(list_doubts(tmp_path, settings.table, columns)) == doubts
    assert list_doubts(tmp_path, settings.table, columns, columns={"share": {"factor": 1 / factor}}) == []


def test_without_typical_sizes_the_grid_still_warns(tmp_path, settings):
    table = settings.table.model_copy(update={"typical_sizes": {}})
    (doubt,) = list_doubts(tmp_path, table, PILOT | {"days": PILOT["days"] // 30})
    assert "ends at 66, within the first step" in doubt


@pytest.mark.parametrize(
    ("pattern", "declared", "doubts"),
    [
        ("{month:02}/01/2021", {}, 1),
        ("{day:02}/{month:02}/2021", {}, 1),
        ("{month:02}.01.2021", {}, 1),
        ("{month:02}/01/2021", {"date_format": "%m/%d/%Y"}, 0),
        ("01/{month:02}/2021", {}, 0),
        ("1{day}/{month:02}/2021", {}, 0),
        ("2021-{month:02}-{day:02}", {}, 0),
    ],
)
def test_dates_that_read_both_ways(tmp_path, pattern, declared, doubts):
    pilot = {"seen": [f"{row % 28 + 1:02}/03/2021" for row in ROWS], "died": ROWS % 2}
    table = draft_study(tmp_path, [pilot]).settings.table
    dates = [pattern.format(month=row % 12 + 1, day=row % 7 + 1) for row in ROWS]
    assert len(list_doubts(tmp_path, table, pilot | {"seen": dates}, **declared)) == doubts


@pytest.mark.lengthy
def test_approve_shows_quartiles_and_the_sheet_does_not(tmp_path):
    parties = Parties(tmp_path)
    draft = DRAFT.replace("range = [0, 30]", 'unit = "hours"') + "[table.typical_sizes]\ndays = 300\ndeleted = 1\n"
    (tmp_path / "parent/federation.toml").write_text(draft)
    parties.invite()
    (tmp_path / "basel").mkdir()
    (tmp_path / "basel/rows.csv").write_text("days,readmitted\n" + "7,no\n14,yes\n21,no\n" * 50 + ",\n" * 40)
    assert "150 rows" in parties.join("basel")
    parties.parent(f"admit {parties.card('basel')}")
    parties.parent("start federation.toml --purpose Audit")
    table = read_settings(parties.store, "cardio.readmission").table
    assert table.typical_sizes == {"days": 300}

    screen = parties.run("basel", f"approve client.toml --yes --fingerprint {parties.members.fingerprint}")
    assert "'days' should be in “hours”: our quartiles are 7, 14 and 21" in screen
    assert "about 14 here, but 300" in screen
    (sheet,) = (tmp_path / "basel").rglob("*.html")
    assert "14 and 21" not in sheet.read_text()
    assert "about 14" not in sheet.read_text()


@pytest.mark.lengthy
def test_local_results_name_doubtful_columns_without_their_cells(tmp_path):
    north = {"days": np.where(ROWS < 9, 0, 900 + ROWS % 70), "sex": ROWS // 100, "age": ROWS % 50, "died": ROWS % 2}
    study = draft_study(tmp_path, [north, north | {"sex": north["sex"] + 1}], RegressionRequest(), target="died")
    assert "repeats 0" not in join_notices(study.notices)  # `check` and `run` warn of it
    study.trial.write()
    run, _ = run_federation(tmp_path / "study/federation.toml", tmp_path / "run", simulate=True)
    (notice,) = [entry for entry in json.loads(run.summary.read_text())["notices"] if "misread" in entry["sentence"]]
    assert notice["sentence"].startswith("'days' and 'sex' may")
    assert "may be misread" in run.report.read_text()
    assert "repeats 0" not in run.report.read_text()

    for _ in range(2):  # the second call finds the study finished, and checks no site
        output = fedbucket("statistics", "study/federation.toml", "--counts", cwd=tmp_path).stdout
        assert "'days' and 'sex' may be misread" in output


@pytest.mark.parametrize("others", [0, 365243], ids=["zero", "placeholder"])
@pytest.mark.parametrize(("persons", "sizes"), [(1, {}), (19, {}), (20, {"cost": 100})])
def test_a_size_needs_twenty_persons_with_a_value(tmp_path, others, persons, sizes):
    row = np.arange(1200)
    person = row // 20
    cost = np.where(person < persons, 90 + row % 20, others)
    columns = {"patient_id": [f"P{number:03}" for number in person], "cost": cost, "died": row % 2}
    table = draft_study(tmp_path, [columns], person="patient_id").settings.table
    assert table.typical_sizes == sizes
