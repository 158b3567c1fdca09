"""A cell is read by its code or its label. With fixed codes, a labelled number keeps its value on positive evidence."""

import numpy as np
import pandas as pd
import pyreadstat
import pytest

from fedbucket.protocol.consortium.codes import ColumnCodes
from fedbucket.protocol.settings import Category, FileFormat, Numeric
from fedbucket.tables.checks.fitness import assess
from fedbucket.tables.checks.verdict import judge_table
from fedbucket.tables.dictionaries.label_conflicts import compare_labels
from fedbucket.tables.formats.raw import RawColumn
from fedbucket.tables.formats.sources import RawBlock, Source
from fedbucket.tables.formats.value_labels import LabelledCells
from fedbucket.tables.rows.parsing import parse_raw
from fedbucket.tables.schema.proposal import propose
from tests.support.data.tables import schema, table_settings

SEX = {"1": "male", "2": "female"}
SHIFTED = {"1": "0", "2": "1", "3": "2+"}


def parse(column, cells, **settings):
    declared = FileFormat(fixed_codes=True, **settings)
    return parse_raw({"x": column}, RawBlock({"x": cells}, ""), declared)["x"].values.tolist()


def read_levels(labels, cells, missing_codes=(), **declared):
    column = Category(kind="category", levels=tuple(labels), level_labels=labels, missing_codes=missing_codes)
    return [[*labels, "?"][index] for index in parse(column, cells, **declared)]


def read_number(code, label, limits=None, **declared):
    (number,) = parse(
        Numeric(kind="numeric", plausible=limits), LabelledCells([float(code)], {code: label}), **declared
    )
    return None if np.isnan(number) else number


def write_spss(path, columns, labels):
    rows = len(next(iter(columns.values())))
    frame = pd.DataFrame(columns | {"y": np.arange(rows) % 2}).astype(float)
    pyreadstat.write_sav(frame, path, variable_value_labels=labels)
    return path


def make_table(**columns):
    return table_settings(table=schema(columns)).table


@pytest.mark.parametrize(
    ("code", "label"),
    [
        (0, "none"),
        (0, "Less than 1 year"),
        (8, "eight or more"),
        (8, "more than 7"),
        (5, "fünf und mehr"),
        (80, "80. Age 80 or older"),
        (99, "99+"),
        (85, "85 years and over"),
    ],
)
def test_a_label_that_states_the_amount_keeps_it(code, label):
    assert read_number(code, label) == code


@pytest.mark.parametrize(
    ("code", "label", "limits"),
    [
        (999, "Refusal", None),
        (999, "ei vastausta", (18, 110)),
        (99, "ei vastausta", (18, 110)),
        (-9, "ei vastausta", (-50, 50)),
        (0, "keine Angabe", (0, 110)),
        (9, "Don't know", (0, 10)),
        (999, "999 Vägran", None),
        (99, "99. Vet inte", None),
        (996, "more than 100", None),
        (1, "left", None),
    ],
)
def test_any_other_label_is_missing(code, label, limits):
    assert read_number(code, label, limits) is None


@pytest.mark.parametrize(
    ("code", "label"),
    [(4, "8 or more"), (5, "none"), (2, "three"), (2, "10-19"), (2, "2. 10-19"), (6, "more than 7"), (2, "under 1")],
)
def test_a_label_of_another_amount_never_gives_its_code(code, label):
    assert read_number(code, label, (0, 20)) is None


@pytest.mark.parametrize(("code", "label"), [(1, "never"), (1, "1 - no one"), (5, "always (5)"), (2, "ein wenig")])
def test_a_point_of_a_scale_may_resemble_an_amount(code, label):
    assert read_number(code, label, (1, 5)) == code


def test_limits_admit_a_point_of_a_scale():
    assert read_number(10, "right", (1, 10)) == 10
    assert read_number(-3, "strongly disagree", (-3, 3)) == -3
    assert read_number(10, "worst", (0, 1), columns={"x": {"factor": 0.1}}) == 1


def test_declarations_and_encoded_numbers_come_first():
    assert read_number(0, "none", missing=("0",)) is None
    assert read_number(1, "250", (0, 500)) == 250


def test_a_number_may_be_written_as_the_studys_label():
    column = Numeric(kind="numeric", level_labels={"0": "none", "10": "worst", "3": "7"})
    assert parse(column, RawColumn(["None", "worst", "7"])) == [0, 10, 7]
    assert parse(column, LabelledCells([10.0], {10: "worst"})) == [10]
    assert np.isnan(parse(column, LabelledCells([1.0], {1: "worst"}))).all()
    assert np.isnan(parse(column, RawColumn(["none"]), missing=("none",))).all()


def test_a_reversed_scale_is_noticed(tmp_path):
    table = make_table(x={"kind": "numeric", "plausible": [1, 5], "level_labels": {"1": "left", "5": "right"}})
    file = write_spss(tmp_path / "rows.sav", {"x": [1, 2, 3, 4, 5] * 8}, {"x": {1: "right", 5: "left"}})
    assert "reversed" in assess(file, table).doubts[0]
    (notice,) = compare_labels(table, [ColumnCodes(name="X", level_labels={"1": "right"})], FileFormat())
    assert notice.code == "data-unfit"


def test_codes_and_labels_name_the_same_levels():
    assert read_levels(SEX, RawColumn(["2", "2.0", " Female", "male", "3"])) == ["2", "2", "2", "1", "?"]


def test_labels_overrule_the_usual_spellings_of_yes():
    assert read_levels({"0": "yes", "1": "no"}, RawColumn(["yes", "Y", "no", "0"])) == ["0", "0", "1", "0"]
    assert read_levels({"1": "no", "2": "yes"}, RawColumn(["0", "true"])) == ["?", "2"]


def test_a_label_of_two_codes_names_neither():
    assert read_levels({"1": "other", "2": "Other", "3": "other"}, RawColumn(["other", "OTHER", "3"])) == [
        "?",
        "?",
        "3",
    ]


def test_the_declaration_decides_if_a_label_is_another_code():
    cells = RawColumn(["0", "1", "2+"])
    assert read_levels(SHIFTED, cells) == ["?", "1", "?"]
    assert read_levels(SHIFTED, cells, written_as="labels") == ["1", "2", "3"]


def test_a_labelled_file_is_read_by_label():
    cells = LabelledCells([1.0, 2.0, 3.0], {1: "female", 2: "männlich"})
    assert read_levels(SEX, cells) == ["2", "?", "?"]
    assert read_levels(SHIFTED, LabelledCells([2.0, 1.0], {2: "1"})) == ["2", "1"]


def test_a_sites_missing_code_applies_to_a_labelled_cell():
    assert read_levels(SEX, LabelledCells([1.0, 2.0], {1: "male", 2: "female"}), missing=("2",)) == ["1", "?"]


def test_a_site_is_told_each_lost_code_with_its_label(tmp_path):
    file = write_spss(tmp_path / "rows.sav", {"age": [*range(20, 60), 999, 90]}, {"age": {999: "Refusal", 90: "90+"}})
    table = make_table(age={"kind": "numeric"})
    (doubt,) = assess(file, table).doubts
    assert "'age' has 999 = 'Refusal'." in doubt
    assert not assess(Source.of(file, FileFormat(missing=("999",))), table).doubts


@pytest.mark.parametrize(
    ("labels", "text"), [({1: "female", 2: "male"}, "by its label"), ({1: "m", 2: "f"}, "1 = 'm'")]
)
def test_a_files_own_labels_only_warn_under_privacy(tmp_path, labels, text):
    file = write_spss(
        tmp_path / "rows.sav", {"sex": [1, 2] * 40, "age": [999] * 80}, {"sex": labels, "age": {999: "?!"}}
    )
    table = make_table(sex={"kind": "category", "levels": list(SEX), "level_labels": SEX}, age={"kind": "numeric"})
    verdict = judge_table(file, table)
    assert not verdict.problems
    assert text in " ".join(verdict.doubts)


def test_a_clash_and_a_sas_catalogue_are_warned_of(tmp_path):
    (tmp_path / "rows.csv").write_text("x,y\n1,0\n2,1\n")
    (tmp_path / "formats.sas7bcat").write_bytes(b"\0labels")
    table = make_table(x={"kind": "category", "levels": list(SHIFTED), "level_labels": SHIFTED})
    clash, catalogue = assess(tmp_path, table).doubts
    assert "written_as" in clash
    assert "formats.sas7bcat" in catalogue


def test_a_draft_sees_labelled_numbers_and_scales_as_one_column(tmp_path):
    columns = {
        "children": [0, 0, 1, 2, 3, 4] * 50,
        "age": [*range(20, 74), *[999] * 6] * 5,
        "side": [1, 2, 3, 4, 5] * 60,
    }
    labels = {"children": {0: "none", 4: "four or more"}, "age": {999: "Refusal"}, "side": {1: "left", 5: "right"}}
    drafted = propose([write_spss(tmp_path / "rows.sav", columns, labels)], "y").table.columns
    assert (drafted["children"].range, drafted["children"].missing) == ((0, 4), None)
    assert drafted["age"].range == (20, 73)
    assert drafted["side"].levels == ("left", "2", "3", "4", "right")
