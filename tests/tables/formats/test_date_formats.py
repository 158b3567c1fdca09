"""Each date format of Stata, SAS and SPSS gives dates."""

from datetime import date

import pandas as pd
import pytest

from fedbucket.tables.formats.sources import with_reading
from tests.support.data.orders import read_column

pyreadstat = pytest.importorskip("pyreadstat")

DAY = date(2021, 7, 1)
DAYS = (DAY - date(1960, 1, 1)).days
SPSS_SECONDS = (DAY - date(1582, 10, 14)).days * 86_400


def write(folder, suffix, display_format, numbers):
    path = folder / f"a.{suffix}"
    writer = getattr(pyreadstat, {"xpt": "write_xport"}.get(suffix, f"write_{suffix}"))
    frame = pd.DataFrame({"seen": numbers, "age": 40}, dtype=float)
    writer(frame, str(path), variable_format={"seen": display_format})
    return path


@pytest.mark.parametrize(
    ("suffix", "display_format", "number", "expected"),
    [
        ("dta", "%tdnn/dd/CCYY", DAYS, "2021-07-01"),
        ("dta", "%-td", DAYS, "2021-07-01"),
        ("dta", "%dD_m_Y", DAYS, "2021-07-01"),
        ("dta", "%tcDDmonCCYY_HH:MM", DAYS * 86_400_000 + 60_000, "2021-07-01T00:01:00"),
        ("dta", "%tw", 61 * 52 + 1, "2021-01-08"),
        ("dta", "%tm", 61 * 12 + 6, "2021-07-01"),
        ("dta", "%tq", -1, "1959-10-01"),
        ("dta", "%th", 61 * 2 + 1, "2021-07-01"),
        ("dta", "%ty", 2021, "2021"),
        ("dta", "%9.0g", DAYS, str(DAYS)),
        ("xpt", "WORDDATE18.", DAYS, "2021-07-01"),
        ("xpt", "MONYY7.", DAYS, "2021-07-01"),
        ("xpt", "MDYAMPM25.", DAYS * 86_400, "2021-07-01T00:00:00"),
        ("xpt", "DOLLAR12.", DAYS, str(DAYS)),
        ("sav", "MOYR8", SPSS_SECONDS, "2021-07-01"),
        ("sav", "F8.2", 12, "12"),
    ],
)
def test_a_format_gives_its_dates(tmp_path, suffix, display_format, number, expected):
    assert read_column(write(tmp_path, suffix, display_format, [number, None]), "seen") == [expected, ""]


def test_an_impossible_date_is_one_unreadable_cell(tmp_path):
    assert read_column(write(tmp_path, "dta", "%tdnn/dd/CCYY", [1e9, DAYS]), "seen") == ["invalid date", "2021-07-01"]


def test_a_started_study_keeps_its_numbers_in_the_same_process(tmp_path):
    path = write(tmp_path, "dta", "%tdnn/dd/CCYY", [DAYS])
    assert read_column(path, "seen") == ["2021-07-01"]
    assert read_column(with_reading(path, 2), "seen") == [str(DAYS)]
