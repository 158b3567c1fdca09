"""Twins, such as 1 and 1.0, have the right value. Only an exact study or a started one tells them apart."""

from datetime import date

import numpy as np
import pytest

from fedbucket.client.started_reading import is_reading_of, keep_started_reading
from fedbucket.learners.prediction.frames import frame_blocks
from fedbucket.protocol import keys
from fedbucket.protocol.settings import ClientSettings, FileFormat
from fedbucket.tables.checks.fitness import assess
from fedbucket.tables.checks.verdict import judge_table
from fedbucket.tables.detect.file_section import format_declaration
from fedbucket.tables.formats.sources import Source
from fedbucket.tables.formats.spellings import find_twins, unpadded_spelling
from fedbucket.tables.rows.encoding import parse_column
from fedbucket.tables.rows.parsing import read_blocks, read_blocks_to_score
from tests.support.data.tables import schema, table_of, table_settings
from tests.support.stores.buckets import Bucket, Clock

ICD = {"kind": "category", "levels": ["250.0", "250", "401"]}
PADDED = {"kind": "category", "levels": ["250.1", "250.10"], "exact_codes": True}
DAY = date(2024, 3, 4).toordinal()
versions = pytest.mark.parametrize("version", [1, 2])


def write(folder, cells):
    (folder / "rows.csv").write_text("x,y\n" + "".join(f'"{cell}",{row % 2}\n' for row, cell in enumerate(cells)))
    return folder / "rows.csv"


def read(folder, cells, column, version, declared=None):
    table = table_of({"x": column}, version=version)
    (block,) = read_blocks(Source.of(write(folder, cells), declared), table, ["x"])
    return parse_column(table.columns["x"], block["x"]).tolist()


@versions
@pytest.mark.parametrize(
    ("form", "cells"),
    [
        (None, ["20240304", "20240304.0", "20240304,0"]),
        ("%Y%m%d", ["20240304", "20240304.0"]),
        ("%Y-%m-%d", ["2024-03-04", "2024-03-04 00:00:00", "2024-03-04 10:30:00.250"]),
        ("%Y-%m-%d %H:%M:%S", ["2024-03-04", "2024-03-04 00:00:00", "2024-03-04 10:30:00"]),
        ("%Y-%m-%dT%H:%M:%S%z", ["2024-03-04T00:00:00Z", "2024-03-04T23:30:00-05:00"]),
        ("%d.%m.%Y %H:%M:%S", ["04.03.2024 00:00:00"]),
    ],
)
def test_twin_dates_are_that_day(tmp_path, version, form, cells):
    assert read(tmp_path, cells, {"kind": "date", "format": form}, version) == [DAY] * len(cells)


@versions
@pytest.mark.parametrize(
    "twins",
    [
        ["1", "1.0"],
        ["12000000000", "1.2e+10"],
        ["2024-03-04", "2024-03-04 00:00:00", "2024-03-04T00:00:00.000000"],
        ["2024-03-04 10:30:00", "2024-03-04 10:30:00.000"],
    ],
)
def test_a_level_matches_its_twins(tmp_path, version, twins):
    for level in twins:
        assert read(tmp_path, twins, {"kind": "category", "levels": ["a", level]}, version) == [1] * len(twins)


def test_other_codes_are_no_twins():
    assert find_twins(["250", "250.00", "250.1", "250.10", "038", "038.0", "1E10", "10000000000", "True", "1"]) is None


@pytest.mark.parametrize(
    "twins",
    [
        ["1", "1.00", "1e+00", "1.000000E+00", "    1.00"],
        ["-250.1", "-250.10", "-2.501e+02"],
        ["0.00001", "1e-05", "0.000010"],
        ["100000", "1e+05", "100000.00"],
    ],
)
@pytest.mark.parametrize("exact_codes", [False, True])
def test_padding_changes_no_level_whatever_the_study_lists(tmp_path, twins, exact_codes):
    column = {"kind": "category", "levels": ["a", *twins[:3]], "exact_codes": exact_codes}
    assert read(tmp_path, twins, column, 2) == [1] * len(twins)


def test_leading_zeros_and_identifiers_are_no_padding():
    texts = ["38", "038", "038.0", "1E10", "10000000000", "1,500", "1,5", *(f"{2**70 + n}.00" for n in range(3))]
    assert len(set(map(unpadded_spelling, texts))) == len(texts)


@pytest.mark.parametrize(
    ("decimal", "cells", "numbers"),
    [
        (".", ["1,500", "1.500", "1,2340", "$1,000.00"], [1500, 1.5, 1.234, 1000]),
        (",", ["1.500", "1,500", "1.2340", "1234e-03"], [1500, 1.5, 1.234, 1.234]),
    ],
)
def test_the_zeros_of_a_grouped_number_count(tmp_path, decimal, cells, numbers):
    assert read(tmp_path, cells, {"kind": "numeric"}, 2, FileFormat(decimal=decimal)) == numbers


@pytest.mark.parametrize(
    ("form", "cells", "day"),
    [
        (None, ["20240304.00", "2.0240304e+07"], date(2024, 3, 4)),
        ("%m.%Y", ["12.2020", "12.202"], date(2020, 12, 1)),
        ("%Y.%m", ["2024.10", "2024.1", "2024.100"], date(2024, 10, 1)),
        ("%m.%y", ["10.00", "10"], date(2000, 10, 1)),
    ],
)
def test_a_date_that_is_a_number_is_read_with_any_padding(tmp_path, form, cells, day):
    assert read(tmp_path, cells, {"kind": "date", "format": form}, 2) == [day.toordinal()] * len(cells)


@pytest.mark.parametrize(
    ("declared", "expected"),
    [
        (None, [0, 0]),
        (FileFormat().with_exact_codes(["x"]), [0, 1]),
        (FileFormat(columns={"x": {"levels": {"250.1": "250.1", "250.10": "250.10"}}}), [0, 1]),
        (FileFormat(reading_version=2), [0, 1]),
    ],
)
def test_only_the_site_keeps_padded_codes_apart_under_privacy(tmp_path, declared, expected):
    settings = table_settings(table=schema({"x": PADDED}))
    client = keep_started_reading(ClientSettings(id="a", data="rows.csv", file=declared), settings, None)
    source = Source.of(write(tmp_path, ["250.1", "250.10"] * 30), client.file)
    assert read(tmp_path, ["250.1", "250.10"] * 30, PADDED, 2, client.file) == expected * 30
    warnings = " ".join(notice.line for notice in judge_table(source, table_of({"x": PADDED}, version=2)).notices)
    assert ("declare `exact_codes = true` in [file.columns.x]" in warnings) == (declared is None)


def test_an_exact_study_takes_no_unlisted_code_for_a_padded_level(tmp_path):
    column = PADDED | {"levels": ["250.1", "401"]}
    settings = table_settings(table=schema({"x": column}), privacy={"mechanism": "none"})
    client = keep_started_reading(ClientSettings(id="a", data="rows.csv"), settings, None)
    assert read(tmp_path, ["250.1", "250.10"], column, 2, client.file) == [0, 2]


def test_a_missing_code_matches_its_twin(tmp_path):
    column = {"kind": "date", "missing_codes": ["19000101.0"]}
    assert np.isnan(read(tmp_path, ["19000101", "19000101.0"], column, 2)).all()


@versions
@pytest.mark.parametrize("declared", [None, FileFormat(twin_levels=True)])
@pytest.mark.parametrize(("is_private", "expected"), [(True, [1, 1, 2]), (False, [1, 0, 2])])
def test_only_a_private_study_merges_listed_twins(tmp_path, version, declared, is_private, expected):
    sections = {} if is_private else {"privacy": {"mechanism": "none"}}
    settings = table_settings(**sections).model_copy(update={"table": table_of({"x": ICD}, version=version)})
    client = ClientSettings(id="a", data="rows.csv", file=declared)
    state = Bucket(Clock())
    keep_started_reading(client, settings, state)
    state.create(str(keys.Release(settings.name, 0)), b"sums")
    started = keep_started_reading(client, settings, state)
    assert read(tmp_path, ["250", "250.0", "401.0"], ICD, version, started.file) == expected
    assert is_reading_of(started, client)
    assert format_declaration(started.file or FileFormat()) == ""


def test_an_exact_study_keeps_the_twins_that_a_site_maps_apart(tmp_path):
    column = {"kind": "category", "levels": ["a", "b"]}
    settings = table_settings(table=schema({"x": column}), privacy={"mechanism": "none"})
    declared = FileFormat(columns={"x": {"levels": {"250": "a", "250.0": "b"}}})
    client = keep_started_reading(ClientSettings(id="a", data="rows.csv", file=declared), settings, None)
    assert read(tmp_path, ["250", "250.0"], column, 2, client.file) == [0, 1]
    assert read(tmp_path, ["250", "250.0"], column, 2, declared) == [0, 0]


@versions
def test_a_prediction_keeps_listed_twins_apart(tmp_path, version):
    table = table_of({"x": ICD, "day": {"kind": "date"}}, version=version)
    (tmp_path / "rows.csv").write_text("x,day\n250,20240304.0\n250.0,20240304\n")
    ((from_file, verbatim),) = read_blocks_to_score(tmp_path / "rows.csv", table, ["day"])
    (from_frame,) = frame_blocks(table, {"x": ["250", "250.0"], "day": ["20240304.0", "20240304"]})
    for block in (from_file, from_frame):
        assert parse_column(table.columns["x"], block["x"]).tolist() == [1, 0]
        assert parse_column(table.columns["day"], block["day"]).tolist() == [DAY, DAY]
    assert list(verbatim["day"]) == ["20240304.0", "20240304"]


@versions
@pytest.mark.parametrize("judge", [assess, judge_table])
@pytest.mark.parametrize(
    ("cells", "levels", "is_named"),
    [
        (["250", "250.0"], ["250", "401"], True),
        (["250", "401"], ["250", "250.0", "401"], True),
        (["250.0", "401.0"], ["250", "401"], False),
        (["True", "TRUE", "False"], ["False", "True"], False),
    ],
)
def test_the_check_names_twins_without_refusing(tmp_path, version, judge, cells, levels, is_named):
    table = table_of({"x": {"kind": "category", "levels": levels}}, version=version)
    fitness = judge(write(tmp_path, cells * 30), table)
    assert not fitness.problems
    warnings = " ".join(notice.line for notice in fitness.notices)
    assert ("'250' and '250.0'" in warnings) == is_named
    assert ("put a letter" in warnings) == is_named
