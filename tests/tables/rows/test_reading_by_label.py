"""A private study reads a labelled cell by its label alone, so that no row can shift the codes of the others."""

import random

import numpy as np
import pandas as pd
import pyreadstat
import pytest

from fedbucket.protocol.settings import Category, FileFormat, Numeric
from fedbucket.tables.checks.fitness import assess, list_doubted_columns
from fedbucket.tables.checks.verdict import judge_table
from fedbucket.tables.formats.sources import RawBlock, Source, read_raw
from fedbucket.tables.formats.value_labels import LabelledCells, without_fillers
from fedbucket.tables.rows.parsing import parse_raw
from tests.support.data.tables import schema, table_settings

TEXTS = [
    *("0", "1", "2", "3", "8", "none", "Never", "one", "twice", "3 or more", "8+", "more than 2", "<1", "2. two"),
    *("poor", "fair", "good", "yes", "no", "Refused", "N.S.", "..", "-", "NA"),
]
CODES = [str(code) for code in range(10)]


def parse(column, cells, is_scored=False, **declared):
    return parse_raw({"x": column}, RawBlock({"x": cells}, ""), FileFormat(**declared), is_scored=is_scored)["x"]


def read_number(code, label, is_scored=False, declared=None, **column):
    cells = LabelledCells([float(code)], {code: label})
    (number,) = parse(Numeric(kind="numeric", **column), cells, is_scored, **declared or {}).values
    return None if np.isnan(number) else number


def draw_study(rng):
    """Return a column with any limits, labels and missing codes, and a site's own missing codes."""
    codes = rng.sample(CODES, rng.randint(1, 6))
    labels = {code: rng.choice(TEXTS) for code in codes if rng.random() < 0.6}
    shared = {"level_labels": labels, "missing_codes": tuple(rng.sample(CODES + TEXTS, rng.randint(0, 4)))}
    declared = FileFormat(missing=tuple(rng.sample(CODES + TEXTS, rng.randint(0, 2))))
    if rng.random() < 0.4:
        return Category(kind="category", levels=(*codes, *rng.sample(TEXTS[5:], 2)), **shared), declared
    low = rng.randint(-1, 3)
    limits = rng.choice([{}, {"plausible": (low, low + rng.randint(1, 8))}, {"range": (low, low + 4)}])
    return Numeric(kind="numeric", **limits, **shared), declared


def number_values(rng, texts):
    """Return codes and labels that number the values which occur, in any order."""
    distinct = sorted(set(texts))
    distinct = rng.choice([distinct, distinct[::-1], rng.sample(distinct, len(distinct))])
    labels = dict(enumerate(distinct, start=rng.randint(0, 1)))
    codes = {text: code for code, text in labels.items()}
    return [float(codes[text]) for text in texts], labels


def label_occurring(codebook, codes):
    return [float(code) for code in codes], {code: codebook[code] for code in codes if code in codebook}


def draw_neighbours(rng):
    """Return two tables as codes and labels. The second has one more row."""
    if rng.random() < 0.5:
        texts = rng.choices(rng.sample(TEXTS, 6), k=8)
        return number_values(rng, texts), number_values(rng, [*texts, rng.choice(TEXTS)])
    codebook = {code: rng.choice([*TEXTS, *[".."] * 10]) for code in range(8) if rng.random() < 0.8}
    codes = rng.choices(range(8), k=6)
    return label_occurring(codebook, codes), label_occurring(codebook, [*codes, rng.randrange(8)])


def list_readings(column, declared, cells):
    parsed = parse_raw({"x": column}, RawBlock({"x": cells}, ""), declared)["x"]
    keys = [parsed.keys[index] for index in parsed.key_indices] or [""] * len(parsed)
    return list(zip(np.nan_to_num(parsed.values, nan=-1e9).tolist(), parsed.missing.tolist(), keys, strict=True))


def count_changed_tables(draws, open_cells, **changes):
    rng = random.Random(0)
    changed = 0
    for _ in range(draws):
        column, declared = draw_study(rng)
        declared = declared.model_copy(update=changes)
        table, neighbour = (list_readings(column, declared, open_cells(*rows)) for rows in draw_neighbours(rng))
        changed += table != neighbour[:-1]
    return changed


def test_neighbouring_tables_differ_in_one_row_as_read():
    assert count_changed_tables(1000, LabelledCells) == 0


def test_the_same_search_finds_the_shifts_of_a_reading_by_code():
    assert count_changed_tables(200, LabelledCells, fixed_codes=True) > 10


@pytest.mark.lengthy
def test_neighbouring_files_differ_in_one_row_as_read(tmp_path):
    def open_cells(codes, labels):
        pyreadstat.write_sav(pd.DataFrame({"x": codes}), tmp_path / "rows.sav", variable_value_labels={"x": labels})
        (block,) = read_raw(tmp_path / "rows.sav", ["x"])
        return block.columns["x"]

    assert count_changed_tables(400, open_cells) == 0


def test_years_of_age_and_over_state_an_amount():
    label = "80 years of age and over"
    assert read_number(3, label) == 80
    ages = Category(kind="category", levels=("79", "80"))
    assert parse(ages, LabelledCells([3.0], {3: label})).values.tolist() == [1]


@pytest.mark.parametrize(
    ("label", "amount"),
    [("250", 250), ("none", 0), ("eight or more", 8), ("85 years and over", 85), ("4. 8+", 8), ("at least 3", 3)],
)
def test_a_label_gives_the_amount_that_it_states(label, amount):
    assert read_number(4, label) == amount


@pytest.mark.parametrize("label", ["good", "more than 7", "10-19", "3 or more times a week", "Never", "Refused"])
def test_any_other_label_is_missing_even_within_the_limits(label):
    assert read_number(4, label, plausible=(1, 10)) is None


def test_a_word_for_zero_needs_limits_that_admit_it():
    assert read_number(1, "Never", plausible=(0, 7)) == 0
    assert read_number(1, "Never") is None
    assert read_number(1, "None", plausible=(1, 5)) is None


def test_the_studys_code_for_a_label_comes_before_its_amount():
    assert read_number(0, "Never", level_labels={"1": "never"}) == 1
    assert read_number(3, "<1", level_labels={"0": "<1"}) == 0


def test_only_an_amount_is_converted_to_the_agreed_unit():
    declared = {"columns": {"x": {"factor": 10.0}}}
    assert read_number(0, "8 or more", declared=declared) == 80
    assert read_number(0, "high", declared=declared, level_labels={"8": "high"}) == 8


def test_a_missing_code_applies_to_the_label_and_its_amount():
    assert read_number(888, "Never", plausible=(0, 99), missing_codes=("888", "Never")) is None
    assert read_number(3, "99", missing_codes=("99",)) is None
    assert read_number(99, "3", missing_codes=("99",)) == 3


def test_a_category_takes_an_amount_only_for_a_level_without_another_meaning():
    cells = LabelledCells([0.0], {0: "two or more"})
    assert parse(Category(kind="category", levels=("1", "2")), cells).values.tolist() == [1]
    bands = Category(kind="category", levels=("1", "2"), level_labels={"1": "none", "2": "one"})
    assert parse(bands, cells).values.tolist() == [2]


def test_a_scored_row_falls_back_on_its_code():
    assert read_number(10, "right", is_scored=True, plausible=(1, 10)) == 10
    assert read_number(2, "poor", is_scored=True, plausible=(1, 5), level_labels={"1": "poor"}) == 1
    assert read_number(888, "Never", is_scored=True, plausible=(0, 99), missing_codes=("888",)) is None


@pytest.mark.parametrize(
    ("labels", "kept"),
    [
        ({1: "no", 2: "..", 3: "..", 4: "yes"}, [1, 4]),
        ({1: "no", 2: " ", 3: "yes"}, [1, 3]),
        ({1: "no", 2: "between", 3: "middle", 4: "between", 5: "yes"}, [1, 3, 5]),
        ({1: "--", 2: "-", 3: "+"}, [1, 2, 3]),
        ({5: "yes", 6: "missing", 7: "missing", 8: "refused"}, [5, 6, 7, 8]),
        ({1: "no", 97: "puuttuu", 98: "puuttuu", 99: "ei"}, [1, 97, 98, 99]),
    ],
)
def test_only_labels_between_the_points_of_a_scale_are_fillers(labels, kept):
    assert list(without_fillers(labels)) == kept


class TestWarnings:
    @pytest.fixture
    def judge(self, tmp_path):
        def judge(codes, labels, column, names=("x",), check=judge_table, **declared):
            frame = pd.DataFrame(dict.fromkeys(names, codes * 30) | {"y": np.arange(len(codes) * 30) % 2})
            pyreadstat.write_sav(frame, tmp_path / "rows.sav", variable_value_labels=dict.fromkeys(names, labels))
            self.table = table_settings(table=schema(dict.fromkeys(names, {"kind": "numeric"} | column))).table
            self.fitness = check(Source.of(tmp_path / "rows.sav", FileFormat(**declared)), self.table)
            assert not self.fitness.problems
            return self.fitness.doubts

        return judge

    @pytest.mark.parametrize("check", [judge_table, assess])
    def test_lost_labels_quote_the_line_and_refuse_nothing(self, judge, check):
        (doubt,) = judge([1, 2], {1: "fair", 2: "good"}, {"plausible": [0, 5]}, check=check)
        assert "1 = 'fair' and 2 = 'good'" in doubt
        assert "`fixed_codes = true`" in doubt

    def test_codes_that_only_the_limits_admit_share_one_warning(self, judge):
        names = [f"q{number}" for number in range(30)]
        (doubt,) = judge([0, 1, 8], {8: "N.S."}, {"plausible": [0, 20]}, names, fixed_codes=True)
        assert "8 = 'N.S.'" in doubt
        assert list_doubted_columns(self.table, [notice.line for notice in self.fitness.notices]) == names

    @pytest.mark.parametrize("fixed_codes", [False, True])
    def test_the_proposed_declaration_settles_a_code(self, judge, fixed_codes):
        (doubt,) = judge([0, 1, 8], {8: "N.S."}, {"plausible": [0, 20]}, fixed_codes=fixed_codes)
        assert 'missing = ["N.S."]' in doubt
        assert not judge([0, 1, 8], {8: "N.S."}, {"plausible": [0, 20]}, fixed_codes=fixed_codes, missing=("N.S.",))
        assert self.fitness.checked.columns["x"].missing == 30

    @pytest.mark.parametrize("fixed_codes", [False, True])
    def test_a_clean_file_gets_none(self, judge, fixed_codes):
        labels = {0: "none", 5: "middle", 8: "8 or more"}
        assert not judge([0, 1, 5, 8], labels, {"level_labels": {"5": "middle"}}, fixed_codes=fixed_codes)

    def test_numbered_amounts_get_none(self, judge):
        assert not judge([0, 1, 2], {0: "1", 1: "2", 2: "8 or more"}, {})

    @pytest.mark.parametrize(
        ("codes", "labels", "missing"),
        [
            ([15, 16, 888], {888: "Never"}, ()),
            ([1, 888], {1: "15", 888: "Never"}, ("888",)),
            ([1, 2], {1: "6 months", 2: "1 year"}, ()),
        ],
    )
    def test_a_doubtful_amount_is_named(self, judge, codes, labels, missing):
        (doubt,) = judge(codes, labels, {"plausible": [0, 99]}, missing=missing)
        assert f"{codes[-1]} = {labels[codes[-1]]!r}" in doubt

    @pytest.mark.parametrize("filler", ["..", " "])
    def test_fillers_need_the_line_under_privacy(self, judge, filler):
        scale = ([1, 2, 3, 4], {1: "no", 2: filler, 3: filler, 4: "yes"})
        column = {"kind": "category", "levels": ["no", "2", "3", "yes"]}
        (doubt,) = judge(*scale, column)
        assert "`fixed_codes = true`" in doubt
        assert not judge(*scale, column, fixed_codes=True)
        assert self.fitness.checked.levels["x"] == (30, 30, 30, 30)
