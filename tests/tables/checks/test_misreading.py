"""A declared date format is followed or refused."""

from datetime import date

import pytest

from fedbucket.protocol.errors import FedbucketError
from fedbucket.protocol.settings import FileFormat, Table, validate
from fedbucket.table_models.use.site_format import complete_declaration
from fedbucket.tables.checks.fitness import assess
from fedbucket.tables.checks.verdict import judge_table
from fedbucket.tables.formats.sources import Source
from fedbucket.tables.rows.parsing import read_blocks

DAY = date(2021, 12, 1)
COLUMNS = {"day": {"kind": "date"}, "y": {"kind": "numeric"}}
TABLE = validate(
    Table, {"version": 2, "task": "regression", "target": "y", "model": "additive", "columns": COLUMNS}, ""
)


def write_day(folder, date_format, **declared):
    (folder / "a.csv").write_text(f"day,y\n{DAY.strftime(date_format)},1\n")
    return Source.of(folder / "a.csv", FileFormat(date_format=date_format, **declared))


@pytest.mark.parametrize("date_format", ["%Y-%d-%m", "%Y/%d/%m %H:%M", "%Y.%-d.%-m"])
def test_a_format_that_would_be_misread_is_refused(tmp_path, date_format):
    source = write_day(tmp_path, date_format)
    assert date_format in assess(source, TABLE).problems[0]
    assert date_format in judge_table(source, TABLE).problems[0]
    with pytest.raises(FedbucketError, match="date_format"):
        complete_declaration(source, TABLE)


@pytest.mark.parametrize("date_format", ["%Y%d%m", "%y-%d-%m", "%m.%d.%Y", "%d %b %Y", "%Y-%m", "%Y-%d-%b", "%m/%Y/%d"])
def test_other_orders_are_followed(tmp_path, date_format):
    source = write_day(tmp_path, date_format)
    assert not assess(source, TABLE).problems
    (block,) = read_blocks(source, TABLE, ["day"])
    assert block["day"].values[0] == DAY.toordinal()


def test_a_started_study_can_keep_its_reading(tmp_path):
    source = write_day(tmp_path, "%Y-%d-%m", columns={"day": {"accept": True}})
    assert not assess(source, TABLE).problems
    (block,) = read_blocks(source, TABLE, ["day"])
    assert block["day"].values[0] == date(2021, 1, 12).toordinal()
