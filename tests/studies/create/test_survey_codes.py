"""`new` makes no code of a survey a wrong number: it reads the code rightly, names it, or stops."""

import json
import tomllib

import numpy as np
import pandas as pd
import pyreadstat
import pytest

from fedbucket.local.statistics import count, describe
from fedbucket.protocol.settings import Table, read_client, read_federation, validate
from fedbucket.reports.runs.folder import read_folder
from fedbucket.table_models.proposals.request import Scope
from fedbucket.table_models.statistics.estimates import plan_statistics_study
from fedbucket.table_models.statistics.proposal import StatisticsRequest
from fedbucket.tables.checks.fitness import assess, list_doubted_columns, require_trainable_table
from fedbucket.tables.dictionaries.comparison import compare_with_study
from fedbucket.tables.dictionaries.reading import read_dictionary
from fedbucket.tables.dictionaries.scales import list_non_scores
from fedbucket.tables.dictionaries.typed_values import parse_levels
from fedbucket.tables.formats.sources import Source
from fedbucket.tables.rows.parsing import read_blocks
from tests.support.studies.parties import Parties

ROWS = 600
SCALE = "1 = sehr schlecht; 2 = schlecht; 3 = mittel; 4 = gut; 5 = sehr gut"
LINEAR = "--model glm --family gaussian --no-privacy"


class Drafts:
    def __init__(self, root):
        self.parties = Parties(root)
        self.folder = root / "parent"
        self.folder.mkdir(exist_ok=True)

    def from_codebook(self, row, options="--target y", status=0):
        (self.folder / "codebook.csv").write_text(
            f"name,type,levels,limits,missing codes\n{row}\ny,yes/no,,,\nz,number,,,\n"
        )
        return self.parties.run("parent", f"new study --dictionary codebook.csv {options}", status)

    def from_files(self, cells, labels=None, options="--target y", status=0, files=("a", "b")):
        frame = pd.DataFrame({"x": np.resize(cells, ROWS), "y": np.arange(ROWS) // 7 % 2})
        names = [f"{name}.{'sav' if labels else 'csv'}" for name in files]
        for number, name in enumerate(names):
            frame["z"] = (np.arange(ROWS) + number) % 41  # so that the files are not identical
            if labels:
                pyreadstat.write_sav(frame, self.folder / name, variable_value_labels={"x": labels})
            else:
                frame.to_csv(self.folder / name, index=False)
        return self.parties.run("parent", f"new study --from {' '.join(names)} {options}", status)

    @property
    def column(self):
        return tomllib.loads((self.folder / "study/federation.toml").read_text())["table"]["columns"]["x"]

    def read_site(self):
        """Return the first site's values of x and its warnings, as a private study has them."""
        table = read_federation(self.folder / "study/federation.toml").table
        source = Source.of(self.folder / "a.sav", read_client(self.folder / "study/clients/a.toml").file)
        (block,) = read_blocks(source, table, ["x"])
        return block["x"].values, assess(source, table).doubts


def make_schema(columns):
    return validate(
        Table, {"version": 2, "task": "regression", "target": "y", "model": "additive", "columns": columns}, ""
    )


@pytest.fixture
def drafts(tmp_path):
    return Drafts(tmp_path)


@pytest.mark.parametrize(
    ("codes", "limits", "expected"),
    [
        ([1, 2, 3, 4, 5, 8, 9], (None, None), [8, 9]),
        ([1, 2, 3, 4, 5, 8, 9], (1, 9), [8, 9]),
        ([1, 2, 3, 4, 5, 6], (1, 5), [6]),
        ([-9, -8, -7, -1, 1, 2], (None, None), [-9, -8, -7, -1]),
        ([1, 3, 5, 8, 9], (None, None), [8, 9]),
        ([0, 25, 50, 75, 100, 999], (None, None), [999]),
        ([-2, -1, 0, 1, 2, 9], (None, None), [9]),
        ([-3, -2, -1, 1, 2, 3], (-3, 3), []),
        ([1, 2, 4, 8], (None, None), []),
        ([1, 5, 10], (1, 10), []),
        ([0, 7, 8, 9], (0, 20), []),
    ],
)
def test_codes_beside_a_scale_are_no_scores(codes, limits, expected):
    assert list_non_scores({str(code): "?" for code in codes}, limits) == list(map(str, expected))


@pytest.mark.lengthy
class TestCodebook:
    @pytest.mark.parametrize("type_", ["ordinal", "integer"])
    @pytest.mark.parametrize("limits", ["1 to 5", "", "1 to 9"])
    def test_refusals_in_any_language_are_missing_and_named(self, drafts, type_, limits):
        output = drafts.from_codebook(
            f"x,{type_},{SCALE}; 8 = en tiedä; 9 = ei vastausta,{limits},", f"--target x {LINEAR}"
        )
        assert drafts.column["missing_codes"] == ["8", "9"]
        assert "8 = 'en tiedä' and 9 = 'ei vastausta'" in output

    def test_an_input_that_is_a_number_loses_its_listed_code_outside_the_limits(self, drafts):
        assert "'x' has 99" in drafts.from_codebook("x,integer,0 = none; 99,0 to 20,")
        assert drafts.column["missing_codes"] == ["99"]

    def test_a_label_that_states_its_code_stays_a_score(self, drafts):
        assert "count as" not in drafts.from_codebook("x,integer,90 = 90 or older,18 to 85,")
        assert "missing_codes" not in drafts.column

    def test_an_unordered_category_keeps_its_levels(self, drafts):
        drafts.from_codebook("x,category,1 = a; 2 = b; 3 = c; 9 = other,,", "--target x")
        assert drafts.column["levels"] == ["1", "2", "3", "9"]

    def test_an_ordered_outcome_has_only_the_classes_of_its_scale(self, drafts):
        assert "ei vastausta" in drafts.from_codebook(f"x,ordinal,{SCALE}; 9 = ei vastausta,,", "--target x")
        assert drafts.column["levels"] == ["1", "2", "3", "4", "5"]

    def test_a_code_within_the_limits_is_named(self, drafts):
        assert "8 = 'N.S.'" in drafts.from_codebook("x,integer,0 = none; 8 = N.S.,0 to 20,")

    def test_the_anchors_of_a_scale_are_not_named(self, drafts):
        assert "count as" not in drafts.from_codebook("x,integer,0 = left; 5 = centre; 10 = right,0 to 10,")

    @pytest.mark.parametrize("label", ["None", "Less than 1 year", "Never"])
    def test_an_amount_that_would_be_missing_stops_the_draft(self, drafts, label):
        error = drafts.from_codebook(f"x,integer,88 = {label}; 99 = Refused,1 to 30,", status=1)
        assert f"'x' has 88 = {label!r}" in error
        assert "replace the code" in error
        assert "declare the code as missing" in error
        assert not (drafts.folder / "study").exists()

    def test_it_does_not_if_the_column_is_unused(self, drafts):
        assert "88" not in drafts.from_codebook("x,integer,88 = None,1 to 30,", "--target y --model glm --input z")

    def test_a_declared_code_needs_no_message_and_its_label_is_missing_too(self, drafts):
        assert "888" not in drafts.from_codebook("x,integer,888 = Never,0 to 99,888")
        assert drafts.column["missing_codes"] == ["888", "Never"]

    def test_an_unknown_third_class_is_named_with_the_remedy(self, drafts):
        error = drafts.from_codebook("x,category,1 = Yes; 2 = No; 9 = N.C.,,", "--target x --model glm", status=1)
        assert "9 (N.C.)" in error
        assert "declare it as missing" in error


@pytest.mark.lengthy
class TestFiles:
    @pytest.mark.parametrize("model", ["additive", "logistic"])
    def test_a_private_draft_reads_its_own_file_without_fixed_codes(self, drafts, model):
        codes = [*range(25), 99]
        labels = {0: "Less than 1 year", 24: "more than 23", 99: "ei vastausta"}
        assert "99 = 'ei vastausta'" in drafts.from_files(codes, labels, f"--target y --model {model}")
        values, doubts = drafts.read_site()
        np.testing.assert_array_equal(values, np.resize([*range(25), np.nan], ROWS))
        assert doubts == []
        assert "fixed_codes" not in (drafts.folder / "study/clients/a.toml").read_text()

    @pytest.mark.parametrize("filler", ["..", " "])
    def test_fillers_stay_apart_by_the_line_that_new_writes(self, drafts, filler):
        output = drafts.from_files(range(1, 6), {1: "disagree", 2: filler, 3: filler, 4: filler, 5: "agree"})
        assert "`fixed_codes = true`" in output
        assert drafts.column["levels"] == ["disagree", "2", "3", "4", "agree"]
        values, doubts = drafts.read_site()
        np.testing.assert_array_equal(values, np.resize(range(5), ROWS))
        assert doubts == []

    @pytest.mark.parametrize(("files", "option"), [("ab", ""), ("a", "--sites 3")])
    def test_an_amount_that_would_be_missing_stops_the_draft(self, drafts, files, option):
        error = drafts.from_files([*range(1, 31), 88], {88: "None"}, f"--target y {option}", status=1, files=files)
        assert "'x' has 88 = 'None'" in error

    @pytest.mark.parametrize("option", ["--sites 3", "--site-column y"])
    def test_a_divided_table_names_a_rare_lost_label_and_keeps_an_amount(self, drafts, option):
        cells = [0, 50, 99, *range(1, 50), *range(1, 50)]
        labels = {0: "Under a year", 50: "50 or more years", 99: "Refused"}
        output = drafts.from_files(cells, labels, f"--target z --no-privacy {option}", files="a")
        assert "0 = 'Under a year'" in output
        assert "99 = 'Refused'" in output
        written = pd.concat(map(pd.read_parquet, (drafts.folder / "study/data").glob("*.parquet")))["x"]
        assert (written == "50").sum() == (np.resize(cells, ROWS) == 50).sum()

    def test_a_divided_category_loses_no_label(self, drafts):
        output = drafts.from_files([1, 2, 3, 4, 5], {1: "left", 5: "right"}, "--target y --sites 3", files="a")
        assert drafts.column["levels"] == ["left", "2", "3", "4", "right"]
        assert "count as missing" not in output

    @pytest.mark.parametrize("options", ["--target x --model glm", "--target x", "--time z --event x=Yes"])
    def test_a_refused_outcome_is_missing(self, drafts, options):
        output = drafts.from_files([1, 2, 2, 1, 9], {1: "Yes", 2: "No", 9: "Refused"}, f"{options} --no-privacy")
        assert "Rows with 'Refused'" in output
        assert drafts.column["levels"] == ["No", "Yes"]
        assert drafts.column["missing_codes"] == ["Refused"]

    def test_a_labelled_scale_is_no_number_without_its_codebook(self, drafts):
        labels = {1: "bad", 2: "fair", 3: "good", 9: "Refusal"}
        error = drafts.from_files([1, 2, 3, 9], labels, f"--target x {LINEAR}", status=1)
        assert "9 = 'Refusal'" in error
        assert "--dictionary" in error

    @pytest.mark.parametrize(("text", "first"), [("89 or older", 18), ("too high", 18), ("None", 1)])
    @pytest.mark.parametrize("options", ["--target y", "--target x"])
    def test_a_frequent_text_among_numbers_is_named(self, drafts, text, first, options):
        assert f"'x' has {text!r}" in drafts.from_files([*map(str, range(first, first + 39)), text], options=options)

    @pytest.mark.parametrize("top_coded_rows", [1, 30])
    @pytest.mark.parametrize("options", ["--target y", "--target x"])
    def test_a_top_coded_column_is_numeric(self, drafts, top_coded_rows, options):
        output = drafts.from_files([*map(str, range(50, 90)), *["90 or older"] * top_coded_rows], options=options)
        assert drafts.column["kind"] == "numeric"
        assert "count as missing" not in output

    def test_a_few_counts_with_a_top_code_stay_levels(self, drafts):
        drafts.from_files(["0", "1", "2", "3+"])
        assert drafts.column["levels"] == ["0", "1", "2", "3+"]

    @pytest.mark.parametrize("text", ["90-99", "under 6 months", "1 million or more"])
    def test_a_frequent_unreadable_amount_stops_the_draft(self, drafts, text):
        assert repr(text) in drafts.from_files([*map(str, range(50, 90)), text], status=1)

    def test_a_rare_text_is_not(self, drafts):
        assert "Smith" not in drafts.from_files([*map(str, list(range(18, 88)) * 2), "89, see Smith"])


def test_the_ends_of_a_score_are_named(drafts):
    output = drafts.from_codebook(f"x,integer,0 = IAP; {SCALE}; 8 = DK,,", f"--target x {LINEAR}")
    assert "note: These codes end a scale, and count as scores: 'x' has 0 = 'IAP' and 5 = 'sehr gut'" in output


def test_anchors_beside_refusals_need_limits(drafts):
    output = drafts.from_codebook("x,integer,1 = Izquierda; 10 = Derecha; 98 = N.S.; 99 = N.C.,,")
    assert "may be a scale that lists only its labelled points" in output


def test_the_label_none_is_a_level_among_labelled_numbers(drafts):
    labels = dict(enumerate(["1", "2", "3", "4", "5", "6", "7", "eight or more", "none"]))
    drafts.from_files(list(labels), labels)
    assert set(drafts.column["levels"]) == set(labels.values())


@pytest.mark.parametrize(
    ("text", "labels"),
    [
        ("1 = Daily, | 2 = Weekly, | 3 = Never", ["Daily,", "Weekly,", "Never"]),
        ("1 = Daily,\n2 = Weekly, or\n3 = Never", ["Daily,", "Weekly, or", "Never"]),
        ("1 = Daily,\r\n2 = Weekly;\n3 = Never,\n", ["Daily", "Weekly", "Never"]),
    ],
)
def test_a_label_keeps_its_final_comma_unless_every_line_has_one(text, labels):
    assert list(parse_levels(text).values()) == labels


@pytest.mark.parametrize(("rows", "warnings"), [(5, 1), (25, 2)])
def test_rare_labels_that_the_study_lacks_share_one_warning(tmp_path, rows, warnings):
    cells = [3] * rows + [1, 2] * 100
    labels = {1: "low", 2: "high", 3: "other"}
    frame = pd.DataFrame({"x": cells, "w": cells, "y": range(len(cells))})
    pyreadstat.write_sav(frame, tmp_path / "a.sav", variable_value_labels={"x": labels, "w": labels})
    category = {"kind": "category", "levels": ["low", "high"]}
    columns = {"y": {"kind": "numeric"}, "x": category, "w": category}
    table = make_schema(columns)
    doubts = assess(tmp_path / "a.sav", table).doubts
    assert len(doubts) == warnings
    assert all("3 = 'other'" in doubt for doubt in doubts)
    assert list_doubted_columns(table, require_trainable_table(tmp_path / "a.sav", table)) == ["x", "w"]


@pytest.mark.parametrize(("own_codes", "warnings"), [("", 0), ("; 6 = perfekt", 1)])
def test_a_members_labelled_scale_fits_a_study_that_scores_it(drafts, own_codes, warnings):
    drafts.from_codebook(f"x,integer,{SCALE}; 9 = Refused,,", f"--target x {LINEAR}")
    codebook = drafts.folder / "codebook.csv"
    codebook.write_text(codebook.read_text().replace(SCALE, SCALE + own_codes))
    table = read_federation(drafts.folder / "study/federation.toml").table
    assert len(list(compare_with_study(table, {"north": read_dictionary(codebook)}))) == warnings


@pytest.mark.parametrize(
    ("limits", "is_private", "expected"), [((0, 10), True, (0, 10)), ((0, 1000), True, None), ((0, 10), False, None)]
)
def test_private_statistics_take_a_short_scales_limits_as_its_range(limits, is_private, expected):
    columns = {"y": {"kind": "numeric"}, "x": {"kind": "numeric", "plausible": limits}}
    schema = make_schema(columns)
    table = StatisticsRequest().propose_from_schema(schema, Scope(is_private=is_private))
    assert table.columns["x"].range == expected


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize(("has_started", "expected"), [(False, [0, 10]), (True, None)])
def test_only_new_statistics_of_a_models_draft_take_that_range(drafts, tmp_path, has_started, expected):
    drafts.from_codebook("x,integer,,0 to 10,")
    federation = drafts.folder / "study/federation.toml"
    federation.write_text(federation.read_text().replace("skip_empty_lines = true\n", ""))  # an earlier draft
    folder = read_folder(federation)
    if has_started:
        count(folder, tmp_path / "runs", plan_statistics_study(folder.settings, 1.0).settings, None)
    settings = describe(federation, 1.0, tmp_path / "runs", None).recorded.summary["settings"]
    assert settings["table"]["columns"]["x"].get("range") == expected


def test_a_score_whose_labels_are_other_numbers_stops_the_draft(drafts):
    error = drafts.from_codebook("x,number,1 = 0; 2 = 1; 3 = 2,,", f"--target x {LINEAR}", status=1)
    assert "'x' has 1 = '0', 2 = '1' and 3 = '2'" in error
    assert not (drafts.folder / "study").exists()


def test_a_score_may_be_labelled_with_its_own_numbers(drafts):
    drafts.from_codebook("x,number,0 = left; 1 = 1; 2 = 02; 3 = right,,", f"--target x {LINEAR}")
    assert drafts.column["plausible"] == [0, 3]


def test_a_point_that_is_taken_for_no_answer_gets_a_remedy(drafts):
    output = drafts.from_codebook("x,number,0 = no information; 1 = low; 2 = high,0 to 2,", f"--target x {LINEAR}")
    assert "0 = 'no information'" in output
    assert "remove it from `missing_codes`" in output


def test_a_members_erased_point_is_named_beside_another_difference(drafts):
    drafts.from_codebook(f"x,integer,{SCALE},,", f"--target x {LINEAR}")
    codebook = drafts.folder / "codebook.csv"
    codebook.write_text(codebook.read_text().replace(f"{SCALE},,", f"{SCALE},,5"))
    table = read_federation(drafts.folder / "study/federation.toml").table
    notices = compare_with_study(table, {"north": read_dictionary(codebook)})
    assert any("missing code 5 = 'sehr gut'" in notice.sentence for notice in notices)


@pytest.mark.lengthy
def test_statistics_name_a_learned_range_and_keep_their_warnings_in_json(drafts):
    drafts.from_files([*range(40), *[np.nan] * 20], options="--target x --task regression", files="abc")
    text = drafts.parties.run("parent", "statistics study --means")
    assert "Mean, clipped at" in text
    printed = drafts.parties.run("parent", "statistics study --means --json")
    notices = json.loads(printed[printed.index("{") :])["notices"]
    assert any("were left out" in notice["sentence"] for notice in notices)
