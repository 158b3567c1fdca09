"""The refusal for an undeclared level shows whether a value has 20 rows, and says so. A protected site only warns."""

from types import SimpleNamespace

import pytest

from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.settings import FileFormat, Table, validate
from fedbucket.studies.approve.local_checks import run_local_checks
from fedbucket.studies.members.joining import draft_client
from fedbucket.tables.checks.verdict import judge_table
from fedbucket.tables.formats.sources import Source
from fedbucket.ui.cli.consortium.join import check_data
from tests.support.data.tables import NUMERIC, schema
from tests.support.studies.member_folders import PRIVACY, TABLE, MemberFolders

AGES = validate(Table, schema({"age": {"kind": "category", "levels": ["46", "17"]}}), "table")
DISCLOSURE = "Declining would tell the coordinator"


def write_ages(tmp_path, rows_of_46):
    ages = [46] * rows_of_46 + [50] * 40
    path = tmp_path / "ages.csv"
    path.write_text("age,y\n" + "".join(f"{age},{row % 2}\n" for row, age in enumerate(ages)))
    return path


def test_the_twentieth_row_decides_and_the_refusal_says_so(tmp_path):
    assert not judge_table(write_ages(tmp_path, 20), AGES).problems
    (problem,) = judge_table(write_ages(tmp_path, 19), AGES).problems
    assert DISCLOSURE in problem
    assert "every listed level has fewer than 20 rows" in problem
    assert "declare that spelling" in problem


def test_declaring_the_spelling_is_a_remedy(tmp_path):
    declared = validate(FileFormat, {"columns": {"age": {"levels": {"50": "17"}}}}, "file")
    assert not judge_table(Source.of(write_ages(tmp_path, 19), declared), AGES).problems


def test_a_protected_site_gets_one_warning_instead(tmp_path):
    verdict = judge_table(write_ages(tmp_path, 19), AGES, protects_site=True)
    assert not verdict.problems
    (warning,) = verdict.warnings
    assert DISCLOSURE in warning


def test_a_protected_site_still_refuses_numbers_in_another_unit(tmp_path):
    table = validate(Table, schema({"age": NUMERIC | {"plausible": [1000, 2000]}}), "table")
    (problem,) = judge_table(write_ages(tmp_path, 19), table, protects_site=True).problems
    assert DISCLOSURE not in problem


@pytest.mark.lengthy
@pytest.mark.parametrize(("unit", "verdict"), [("example", "unfit"), ("client", "fits")])
def test_join_and_approve_follow_the_unit(tmp_path, capsys, unit, verdict):
    grove = MemberFolders(tmp_path)
    columns = TABLE["columns"] | {"smoker": {"kind": "category", "levels": ["never", "daily"]}}
    table = TABLE | {"model": "logistic", "holdout": "divided", "columns": columns}
    weights = "uniform" if unit == "client" else "examples"
    settings = grove.start(
        table=table, privacy=PRIVACY | {"unit": unit}, strategy={"name": "fedavg", "weights": weights}
    )
    grove.sweep("alder")
    checks = run_local_checks(grove.member("alder"), tmp_path / "alder", settings)
    assert checks.data == verdict
    assert DISCLOSURE in " ".join(notice.line for notice in checks.notices)

    draft = draft_client(grove.file("alder"), None, None)
    invitation = SimpleNamespace(table=settings.table, guarantee=settings.guarantee)
    if verdict == "fits":
        check_data(draft, invitation, None)
        assert DISCLOSURE in " ".join(capsys.readouterr().out.split())
    else:
        with pytest.raises(SettingsError, match=DISCLOSURE):
            check_data(draft, invitation, None)
