"""How a data frame's values are read for prediction."""

from datetime import date, datetime

import numpy as np
import pytest

from fedbucket.learners.prediction.frames import frame_blocks
from fedbucket.protocol.settings import Date, Numeric, Table

BORN = date(1950, 3, 4)


def read_dates(values, date_format, version):
    """Read `values` as a frame's date column. Schema `version` 1 gives texts, and version 2 gives parsed days."""
    column = Date(kind="date", format=date_format, range=(date(1900, 1, 1), date(2000, 1, 1)))
    columns = {"born": column, "outcome": Numeric(kind="numeric", range=(0, 1))}
    table = Table(version=version, task="regression", model="linear", target="outcome", columns=columns)
    (block,) = frame_blocks(table, {"born": values})
    return block["born"]


@pytest.mark.parametrize(("date_format", "written"), [("excel", 18326), ("%d/%m/%y", "04/03/1950")])
def test_a_typed_date_keeps_its_day_under_any_format(date_format, written):
    """A typed date is a date object. `written` is BORN as a file holds it: Excel's day number, or a text."""
    values = [BORN, datetime(1950, 3, 4, 8, 30), np.datetime64(BORN), written]
    assert read_dates(values, date_format, version=2).values.tolist() == [BORN.toordinal()] * 4


def test_version_1_gets_a_typed_date_in_the_agreed_format():
    assert read_dates([BORN], "%d/%m/%Y", version=1) == ["04/03/1950"]
