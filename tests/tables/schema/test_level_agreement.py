"""The proposal and the reader agree on every level, and no code is silently read as another."""

from collections import defaultdict

import pandas as pd
import pyreadstat
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from fedbucket.learners.prediction.frames import frame_blocks
from fedbucket.learners.prediction.input_check import InputCheck
from fedbucket.tables.checks.fitness import assess
from fedbucket.tables.rows.parsing import read_blocks
from fedbucket.tables.schema.proposal import propose
from fedbucket.tables.schema.sites import Sites

ROWS_PER_CODE = 24
# The texts in one tuple mean the same, and those in different tuples do not.
MEANINGS = [
    ("1", "1.0", " 1"), ("1,000",), ("2",), ("2,000",), ("10",), ("1,234",), ("250",), ("250.00",), ("250.1", "250,1"),
    ("250.10",), ("7",), ("007",), ("$5",), ("12 %",), ("<5",), ("1e3",), ("-3", "−3"), ("V45", "v45"), ("04.03.2024",),
    ("05.03.2024",), ("", "NA"),
]  # fmt: skip
MEANING_BY_TEXT = {text: texts[0] for texts in MEANINGS for text in texts}
CODES_OF_SITE = st.lists(st.sampled_from(list(MEANING_BY_TEXT)), min_size=1, max_size=5, unique=True)


def write_sites(folder, *codes_by_site, rare=()):
    files = []
    for index, codes in enumerate(codes_by_site):
        cells = [*list(codes) * ROWS_PER_CODE, *rare]
        rows = [f'"{code}",{row % 7},{row % 2}' for row, code in enumerate(cells)]
        files.append(folder / f"{index}.csv")
        files[-1].write_text("\n".join(["code,x,y", *rows]))
    return Sites(files)


def read_levels(sites, table):
    """Return the level that the reader gives each text; None for a text that matches no level."""
    levels = [*table.columns["code"].levels, None]
    by_text = {}
    sites.declare_exact_codes(table)  # as `new` does
    for source in sites.sources:
        for block in read_blocks(source, table, ["code"]):
            by_text |= {text: levels[index] for text, index in zip(block["code"], block["code"].values, strict=True)}
    return by_text


@pytest.mark.slow
@pytest.mark.lengthy
@settings(max_examples=150)
@given(st.lists(CODES_OF_SITE, min_size=1, max_size=3), st.sampled_from(["declared", "guessed", "target"]))
@example([["1,000"], ["1"]], "declared")
@example([["250.1"], ["250.10", "250.00", "250"]], "declared")
def test_each_meaning_has_exactly_one_level(tmp_path_factory, codes_by_site, role):
    sites = write_sites(tmp_path_factory.mktemp("sites"), *([*codes, "3", "4"] for codes in codes_by_site))
    target = "code" if role == "target" else "y"
    categories = ["code"] if role == "declared" else []
    table = propose(sites, target, "additive", categories=categories, task="classification").table
    if table.columns["code"].kind != "category":
        assert role == "guessed"
        return
    meanings = defaultdict(set)
    for text, level in read_levels(sites, table).items():
        meanings[level].add(MEANING_BY_TEXT.get(text, text))
    if role == "target":  # a missing value is no class
        assert meanings.pop(None, {""}) == {""}
    assert meanings.keys() == set(table.columns["code"].levels)
    assert all(len(merged) == 1 for merged in meanings.values()), meanings
    assert len(set.union(*meanings.values())) == len(meanings)


@pytest.mark.parametrize("codes", [("1", "1,000"), ("$5", "$10"), ("250.1", "250.10"), ("250", "250.00")])
def test_two_codes_are_two_levels(tmp_path, codes):
    sites = write_sites(tmp_path, codes)
    assert read_levels(sites, propose(sites, "y", "additive").table) == {code: code for code in codes}


def test_a_rare_code_does_not_join_a_common_one(tmp_path):
    sites = write_sites(tmp_path, ["1", "V45"], rare=["1,000"])
    assert read_levels(sites, propose(sites).table)["1,000"] is None


def test_padded_numbers_are_the_same_levels(tmp_path):
    sites = write_sites(tmp_path, ["1", "2"], ["1.000", "2.000"], ["1,00", "2,00"])
    proposal = propose(sites, "code")
    assert proposal.table.columns["code"].model_dump() == {"kind": "category", "levels": ("1", "2")}
    assert not proposal.doubtful


def test_numbers_with_exponents_are_the_same_levels(tmp_path):
    sites = write_sites(tmp_path, ["1", "2"], ["1.000000e+00", "2.000000e+00"], ["1e+00", "2e+00"])
    table = propose(sites, "code").table
    assert table.columns["code"].levels == ("1", "2")
    assert set(read_levels(sites, table).values()) == {"1", "2"}


@pytest.mark.parametrize("padding", [".0", ".00"])
def test_a_padded_date_is_proposed_as_a_date(tmp_path, padding):
    days = [f"202403{day:02d}" for day in range(1, 29)]
    sites = write_sites(tmp_path, days, [day + padding for day in days])
    assert propose(sites, "y", "additive").table.columns["code"].kind == "date"


@pytest.mark.parametrize(("other", "reading"), [("V45", "two levels"), ("401.90", "one level")])
def test_codes_that_may_be_one_number_get_a_warning(tmp_path, other, reading):
    sites = write_sites(tmp_path, ["250.1", "V45"], ["250.10", other])
    assert f"'250.1' and '250.10', which are read as {reading}" in propose(sites).doubtful["code"]


def test_twins_get_a_warning_only_within_one_file(tmp_path):
    assert "'1' and '1.0' in 0.csv" in propose(write_sites(tmp_path, ["1", "1.0", "V45", "E11"])).doubtful["code"]
    assert not propose(write_sites(tmp_path, ["1", "V45", "E11"], ["1.0", "V45", "E11"])).doubtful


@pytest.mark.parametrize("codes", [("250.1", "250.11"), ("7", "007"), ("1", "1,000")])
def test_clear_codes_get_no_warning(tmp_path, codes):
    assert not propose(write_sites(tmp_path, [*codes, "V45", "E11"])).doubtful


def test_an_agreed_schema_keeps_its_reading_but_reports_a_merge(tmp_path):
    table = propose(write_sites(tmp_path, ["1", "V45"])).table
    member = write_sites(tmp_path, ["1,000", "V45"])
    assert read_levels(member, table)["1,000"] == "1"
    assert "'1,000', which is read as the level '1'" in assess(member.files[0], table).notes[0]
    check = InputCheck(table, {"x": (0, 6)})
    (block,) = frame_blocks(table, {"code": ["1,000"], "x": [1]})
    check.add(block, {name: cells.values for name, cells in block.items()})
    assert check.list_notes() == ["'code' has '1,000', which is read as the level '1'"]


@pytest.mark.parametrize("points_by_site", [[[1, 2, 3, 9, 10, 11]], [[1, 2, 10, 11], [1, 3, 9, 11]]])
def test_a_partly_labelled_scale_keeps_its_order(tmp_path, points_by_site):
    labels = {"pain": {1: "slight", 3: "moderate", 11: "extreme"}}
    files = [tmp_path / f"{index}.sav" for index in range(len(points_by_site))]
    for file, points in zip(files, points_by_site, strict=True):
        frame = pd.DataFrame({"pain": points * ROWS_PER_CODE})
        pyreadstat.write_sav(frame.assign(y=frame.index % 2), file, variable_value_labels=labels)
    assert propose(files).table.columns["pain"].levels == ("slight", "2", "moderate", "9", "10", "extreme")


@pytest.mark.parametrize(("last", "is_doubtful"), [("3+", False), ("three", True)])
def test_a_scale_with_an_open_end_is_no_doubtful_category(tmp_path, last, is_doubtful):
    assert bool(propose(write_sites(tmp_path, ["0", "1", "2", last])).doubtful) == is_doubtful
