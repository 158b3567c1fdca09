"""A text such as "90 or older" among numbers counts as its limit, from reading 3 on."""

import numpy as np
import pandas as pd
import pytest

from fedbucket.protocol.settings import FileFormat, Numeric, Table, validate
from fedbucket.tables.formats.raw import RawColumn
from fedbucket.tables.formats.sources import RawBlock
from fedbucket.tables.formats.value_labels import LabelledCells
from fedbucket.tables.rows.parsing import parse_raw, read_blocks
from tests.support.data.tables import schema


def read(cell, column=None, **declared):
    cells = cell if isinstance(cell, RawColumn) else RawColumn([cell, "5"])
    columns = {"x": Numeric(kind="numeric", **column or {})}
    number = parse_raw(columns, RawBlock({"x": cells}, ","), FileFormat(**declared))["x"].values[0]
    return None if np.isnan(number) else number


@pytest.mark.parametrize(
    "text",
    [
        *("90 or older", "90+", "90 +", "90+ years", "90 plus", "90y+", "Aged 90 and over", "90 years of age or older"),
        *("over 90", "Older than 90 years", "at least 90", ">= 90 yrs", "90 & above", "90 mL/min or more", "$90+"),
        *("90 Jahre und älter", "90 ans et plus", "90 or less", "under 90", "less than 90 %", "90 days or more"),
    ],
)
def test_a_top_code_is_its_limit(text):
    assert read(text) == 90


@pytest.mark.parametrize(
    "text", ["90-99", "90 kg", "3+4", "100k+", "1 million or more", "under 6 months", "more", "over all", "99+ unknown"]
)
def test_other_texts_stay_unreadable(text):
    assert read(text) is None


def test_an_earlier_reading_is_unchanged():
    assert read("90 or older", reading_version=2) is None


def test_the_sites_declaration_applies():
    assert read("1.000 oder mehr", thousands=".", decimal=",") == 1000
    assert read("five or more", columns={"x": {"factor": 12.0}}) == 60
    assert read("90+", missing=("90+",)) is None
    assert read("99+", missing=("99",)) == 99


def test_an_agreed_label_takes_precedence():
    assert read("90 or older", {"level_labels": {"93": "90 or older"}}) == 93


def test_a_value_label_keeps_its_own_rules():
    assert read(LabelledCells([4.0], {4: "8 or more"}), fixed_codes=True) is None


@pytest.mark.parametrize("suffix", ["csv", "parquet", "xlsx"])
def test_every_format_reads_top_codes(tmp_path, suffix):
    path = tmp_path / f"rows.{suffix}"
    frame = pd.DataFrame({"x": ["61", "90 or older", "", "old"], "y": 1})
    writers = {"csv": frame.to_csv, "parquet": frame.to_parquet, "xlsx": frame.to_excel}
    writers[suffix](path, index=False)
    table = validate(Table, schema({"x": {"kind": "numeric"}}, model="statistics", version=2), "table")
    (block,) = read_blocks(path, table, ["x"])
    np.testing.assert_array_equal(block["x"].values, [61, 90, np.nan, np.nan])
