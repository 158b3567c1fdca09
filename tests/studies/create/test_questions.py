"""`new` asks before a guess erases a value, merges or drops rows, or chooses the direction of an effect."""

import tomllib
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import fedbucket
from fedbucket.protocol.errors import OpenQuestions, RequestError
from fedbucket.studies.create import person_doubts
from fedbucket.tables.checks.fitness import assess
from fedbucket.tables.rows.columns import read_split
from tests.support.studies.member_folders import run, text

pytestmark = pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")

ROWS = 300
ROW = np.arange(ROWS)
DAYS = np.where(ROW % 4 == 0, 90, 1 + ROW % 13)
GLM = {"model": "glm", "privacy": False}


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def choose(values, rows=ROWS, seed=1, **options):
    return np.random.default_rng(seed).choice(values, rows, **options)


def write_sites(**columns):
    frame = pd.DataFrame({"bmi": choose(np.arange(180, 400) / 10, seed=2), "died": choose([0, 1], seed=3)} | columns)
    frame[: ROWS // 2].to_csv("north.csv", index=False)
    frame[ROWS // 2 :].to_csv("south.csv", index=False)


def draft(**options):
    return fedbucket.new({"north": "north.csv", "south": "south.csv"}, **{"target": "died"} | options).settings.table


def ask(**options):
    """Return the options that each question offers, the likelier one first."""
    with pytest.raises(OpenQuestions) as stop:
        draft(**options)
    return [[answer.as_flag() for answer in question.answers if answer.field] for question in stop.value.questions]


def new(*options, **arguments):
    return run("new", "study", "--from", "north.csv", "south.csv", *options, **arguments)


def weigh_in_pounds():
    return (choose(np.arange(60, 95)) * np.where(ROW < ROWS // 2, 1, 2.2)).round()


class TestAsking:
    def test_one_stop_lists_every_question_and_writes_nothing(self):
        write_sites(patient_id=ROW // 3, days=DAYS, weight=weigh_in_pounds(), died=choose([1, 2], p=[0.3, 0.7]))
        result = new("--target", "died", "--model", "glm", "--no-privacy")
        assert result.exit_code == 1
        for flag in (
            "--person patient_id",
            "--person ''",
            "--missing days=90",
            "--same-unit weight",
            "--target died=2",
        ):
            assert flag in result.output
        assert not Path("study").exists()

    def test_python_names_its_own_arguments(self):
        write_sites(days=DAYS)
        with pytest.raises(fedbucket.FedbucketError, match=r"real \(likelier\): missing=\{'days': \[\]\}"):
            draft()

    @pytest.mark.parametrize("mistake", [{"target": "dead"}, {"inputs": ["height"]}, {"include": ["height > 1"]}])
    def test_a_real_error_comes_first(self, mistake):
        write_sites(patient_id=ROW // 3, days=DAYS)
        with pytest.raises(fedbucket.FedbucketError, match=r"dead|height") as error:
            draft(**mistake)
        assert not isinstance(error.value, OpenQuestions)

    def test_a_terminal_prompts(self, monkeypatch):
        monkeypatch.setattr("fedbucket.ui.cli.study.new_questions.is_interactive", lambda: True)
        write_sites(days=DAYS, time=1 + ROW % 50, died=choose([1, 2]))
        result = new("--time", "time", "--event", "died", "--no-privacy", input="2\nmissing\n")
        assert "'days' is 90 in 25.0" in result.output
        table = tomllib.loads(Path("study/federation.toml").read_text())["table"]
        assert table["survival"]["event"] == "1"
        assert table["columns"]["days"]["missing_codes"] == ["90"]

    def test_another_unit_ends_the_prompt(self, monkeypatch):
        monkeypatch.setattr("fedbucket.ui.cli.study.new_questions.is_interactive", lambda: True)
        write_sites(weight=weigh_in_pounds())
        assert "convert 'weight'" in text(new("--target", "died", input="\n"))
        assert not Path("study").exists()

    @pytest.mark.lengthy
    def test_an_estimator_takes_the_answer_in_its_options(self):
        inputs = pd.DataFrame({"days": DAYS})
        estimator = fedbucket.FederatedClassifier(privacy=False, n_sites=2, model="glm")
        with pytest.raises(ValueError, match=r"(?s)missing=\{'days': \[\]\}.*options"):
            estimator.fit(inputs, choose([1, 2]))
        estimator.set_params(options={"missing": {"days": []}}).fit(inputs, choose([1, 2]))
        assert estimator.model_.estimates.rows == ROWS
        assert estimator.model_.table.positive_class == "2"


class TestMissingCodes:
    @pytest.mark.parametrize(
        ("values", "flags"),
        [
            (DAYS, ["--missing x=", "--missing x=90"]),
            (choose([-1, 0, 0, 0, 1, 2, 3]), ["--missing x=", "--missing x=-1"]),
            (np.where(ROW % 20, 20 + ROW % 17, 99), ["--missing x=99", "--missing x="]),
            (np.select([ROW < 9, ROW < 18], [999, -9], 20 + ROW % 17), ["--missing x=-9,999", "--missing x=999"]),
            (np.where(ROW % 10, 500 + 6 * choose(np.arange(200)), 999), ["--missing x=999", "--missing x="]),
            (np.where(ROW % 20, ROW % 37 - 13, -77), ["--missing x=", "--missing x=-77"]),
            (np.where(ROW % 20, ROW % 37 - 13, -99), ["--missing x=-99", "--missing x="]),
        ],
        ids=["censored", "change", "two nines", "beside nines", "nines inside", "margin", "temperature"],
    )
    def test_a_doubtful_code_is_asked_about(self, values, flags):
        write_sites(x=values)
        assert ask() == [flags]

    def test_an_unused_column_is_not_asked_about(self):
        write_sites(days=DAYS)
        assert "days" not in draft(inputs=["bmi"]).columns

    @pytest.mark.parametrize(("codes", "kept"), [([], ROWS // 2), ([999], ROWS // 2 - 15)])
    def test_an_option_overrules_even_a_run_of_nines(self, codes, kept):
        write_sites(x=np.where(ROW % 10, 20 + ROW % 17, 999))
        assert new("--target", "died", "--model", "glm", "--missing", f"X={','.join(map(str, codes))}").exit_code == 0
        table = draft(missing={"x": codes}, **GLM)
        assert np.isfinite(read_split(Path("north.csv"), table).training.values["x"]).sum() == kept
        client = tomllib.loads(Path("study/clients/north.toml").read_text())
        assert client["file"]["columns"]["x"]["missing"] == list(map(str, codes))

    def test_a_member_reads_the_codes_from_the_study(self):
        write_sites(x=np.where(ROW % 10, 20 + ROW % 17, -9.5), ward=choose(["a", "b", "unknown"]))
        table = draft(missing={"x": [-9.5, 88], "ward": "unknown"}, **GLM)
        assert table.columns["ward"].levels == ("a", "b")
        Path("member.csv").write_text("bmi;died;x;ward\n20,5;1;88;a\n20,5;1;-9,5;a\n20,5;0;21,5;b\n")
        values = read_split(Path("member.csv"), table).training.values["x"]
        assert values[np.isfinite(values)].tolist() == [21.5]

    def test_real_values_get_no_warning_later(self):
        write_sites(days=DAYS)
        assert "90" not in new("--target", "died", "--missing", "days=").output
        assert "missing value" not in text(run("check", "study/federation.toml", "study/clients/north.toml"))

    def test_a_code_that_the_list_leaves_out_is_named(self):
        write_sites(pain=choose([-9, 99, *range(11)]))
        assert "leave out 99" in " ".join(new("--target", "died", "--missing", "pain=-9").output.split())

    def test_a_member_is_warned_only_of_codes_that_the_study_does_not_confirm(self):
        change = choose([-1, 0, 0, 0, 1, 2, 3])
        write_sites(days=DAYS, change=change, skin=np.where(ROW == 7, 99, 20 + ROW % 17))
        table = draft(missing={"days": [], "change": [], "skin": []})
        assert [table.columns[name].real_values for name in ("days", "change", "skin")] == [("90",), ("-1",), ()]
        assert "real_values" not in table.columns["skin"].model_dump()
        write_sites(days=DAYS, change=np.where(ROW % 10, change, 999), skin=20 + ROW % 17)
        notes = " ".join(assess(Path("north.csv"), table).notes)
        assert 'missing = ["999"]' in notes
        assert "'days'" not in notes

    @pytest.mark.parametrize("last_day", [90, 93])
    def test_a_real_day_of_censoring_ends_the_follow_up(self, last_day):
        write_sites(days=np.where(ROW % 3, 1 + ROW % 7, last_day), died=np.sign(ROW % 3))
        table = draft(target=None, time="days", event="died", privacy=False, missing={"days": []})
        table = table.model_copy(update={"survival": table.survival.model_copy(update={"grid": (30.0, 60.0, 90.0)})})
        assert "'days'" not in " ".join(assess(Path("north.csv"), table).notes)

    @pytest.mark.parametrize("codes", [[-9, 999], "-9,99"], ids=str)
    def test_a_mistyped_code_does_not_hide_the_real_one(self, codes):
        write_sites(pain=np.select([ROW % 20 == 0, ROW % 20 == 1], [99, -9], ROW % 11))
        with pytest.raises(RequestError, match=r"no cell of 'pain' is '(999|-9,99)', but -?9+ looks like a code"):
            draft(missing={"pain": codes})

    @pytest.mark.parametrize(
        ("options", "problem"),
        [
            (["days=90", "days="], "expected one list for 'days'"),
            (["days=90", "DAYS=9"], "expected one list for 'days'"),
            (["days"], "expected COLUMN=CODES"),
            (["nights=9"], "got 'nights'"),
            (["days=", "bmi=0"], "identifies persons"),
        ],
    )
    def test_a_mistaken_option_is_an_error(self, options, problem):
        write_sites(days=DAYS)
        result = new("--target", "died", "--person", "bmi", *(f"--missing={option}" for option in options))
        assert result.exit_code != 0
        assert problem in text(result)

    @pytest.mark.parametrize("missing", [["days=90"], {"days": None}, {"days": [[90]]}], ids=str)
    def test_python_refuses_another_form(self, missing):
        write_sites(days=DAYS)
        with pytest.raises(RequestError, match="missing: expected"):
            draft(missing=missing)

    @pytest.mark.lengthy
    def test_a_validated_model_reads_the_codes_as_missing(self):
        bmi = choose(np.arange(180, 400) / 10, seed=2)
        died = (bmi + choose(np.arange(-9, 9)) > 30).astype(int)
        write_sites(died=died)
        sites = {"north": "north.csv", "south": "south.csv"}
        model = fedbucket.new(sites, target="died", **GLM).run(quiet=True)

        def validate(code, **options):
            write_sites(died=died, bmi=np.where(ROW % 10, bmi, code))
            result = fedbucket.new(sites, validate=model, privacy=False, **options).run(quiet=True).result
            return result.estimates.frame().set_index("term").estimate

        pd.testing.assert_series_equal(validate(88, missing={"bmi": [88]}), validate(np.nan))

    def test_a_dictionary_takes_codes_and_asks_for_the_event(self):
        Path("codebook.csv").write_text("name,type,levels\nage,number,\nstroke,category,1=A; 2=B; 3=C\n")
        options = {"dictionary": "codebook.csv", "missing": {"stroke": [3], "age": [-9]}, **GLM}
        with pytest.raises(OpenQuestions, match="target='stroke=1'"):
            fedbucket.new(target="stroke", **options)
        table = fedbucket.new(target="stroke=1", **options).settings.table
        assert table.classes == ("2", "1")
        assert table.columns["age"].missing_codes == ("-9",)


class TestPersons:
    SEX = choose(["f", "m"], ROWS // 3).repeat(3)

    @pytest.mark.parametrize("name", ["patient_id", "id", "child_id"])
    def test_a_named_person_needs_an_attribute(self, name):
        write_sites(**{name: ROW // 3, "sex": self.SEX})
        assert draft().person == name
        write_sites(**{name: ROW // 3})
        assert ask() == [[f"--person {name}", "--person ''"]]

    def test_an_id_whose_rows_differ_in_sex_is_no_person(self):
        write_sites(id=ROW // 3, sex=choose(["f", "m"]))
        assert draft().person is None
        write_sites(patient_id=ROW // 3, sex=choose(["f", "m"]))
        assert ask() == [["--person patient_id", "--person ''"]]

    def test_a_surgeons_own_sex_does_not_make_a_person_likelier(self):
        write_sites(surgeon_id=ROW // 3, surgeon_sex=self.SEX)
        assert ask() == [["--person ''", "--person surgeon_id"]]

    def test_contestants_may_have_single_names(self):
        names = np.repeat([f"{first}n{last}" for first in "ABCDEFGHIJ" for last in "abcdefghij"], 3)
        write_sites(contestant=names, won=self.SEX == "f")
        assert ask() == [["--person contestant", "--person ''"]]

    @pytest.mark.parametrize(
        "columns",
        [
            {"weight": 1000 + ROW // 3, "sex": SEX},
            {"brood": ROW // 3, "year": np.where(SEX == "f", 1995, 1996)},
            {"rooms": choose([1, 2, 3]), "tax": 200 + ROW // 3, "is_urban": SEX == "f"},
            {"subject": ["Studies of " + "".join(chr(97 + int(d)) for d in str(n)) + " (general)" for n in ROW // 3]},
        ],
        ids=["sampling weight", "only a time", "a late measurement", "topics"],
    )
    def test_weak_evidence_gets_no_question(self, columns):
        write_sites(**columns)
        assert draft().person is None

    @pytest.mark.parametrize("name", ["surgeon_id", "hospital_no", "clinic_number", "reward_id", "mom"])
    def test_another_column_is_asked_about_only_with_an_attribute(self, name):
        write_sites(**{name: ROW // 3, "sex": self.SEX})
        assert ask() == [[f"--person {name}", "--person ''"]]
        write_sites(**{name: ROW // 3, "sex": choose(["f", "m"])})
        assert draft().person is None

    def test_an_identifier_needs_no_telling_name_or_order(self):
        teacher = choose(np.arange(1, 61))
        write_sites(prof=teacher, sex=self.SEX[::3][teacher])
        assert ask() == [["--person prof", "--person ''"]]

    def test_full_names_are_asked_about_only_with_an_attribute(self):
        names = np.repeat([f"{first}na {last}berg" for first in "ABCDEFGHIÖ" for last in "ABCDEFGHIJ"], 3)
        write_sites(champion=names, is_local=self.SEX == "f")
        assert ask() == [["--person champion", "--person ''"]]
        write_sites(champion=names)
        assert draft().person is None

    @pytest.mark.parametrize("name", ["hid", "panel.hhid", "household_id"])
    def test_a_household_is_never_the_person_without_a_question(self, name):
        for columns in ({}, {"sex": self.SEX}):
            write_sites(**{name: ROW // 3}, **columns)
            assert ask() == [[f"--person {name}", "--person ''"]]

    def test_a_name_like_an_identifiers_does_not_make_a_person_likelier(self):
        write_sites(fund_id=ROW // 3, is_private=self.SEX == "f")
        assert ask() == [["--person ''", "--person fund_id"]]

    def test_a_schools_attribute_is_no_evidence(self):
        write_sites(school_id=ROW // 3, is_private=self.SEX == "f")
        assert draft().person is None

    def test_a_school_subject_is_not_taken_for_the_person(self):
        subjects = [first + second for first in "ABCDEFGHIJ" for second in "ABCDEFGHIJ"]
        write_sites(subject=np.repeat(subjects, 3), is_science=self.SEX == "f")
        assert ask() == [["--person ''", "--person subject"]]

    def test_a_large_file_is_judged_by_whole_persons(self, monkeypatch):
        monkeypatch.setattr(person_doubts, "_COMPARED_ROWS", 100)
        order = np.argsort(np.tile([0, 1, 2], ROWS // 3) + 3 * (ROW >= ROWS // 2), kind="stable")  # by visit
        write_sites(patient_id=(ROW // 3)[order], sex=self.SEX[order])
        assert draft().person == "patient_id"


class TestTargets:
    NIGHTS = np.minimum(np.random.default_rng(0).geometric(0.5, ROWS), 8)

    @pytest.mark.parametrize("options", [{}, GLM], ids=str)
    def test_a_number_that_would_lose_rows_as_classes_stays_a_number(self, options):
        write_sites(nights=self.NIGHTS)
        assert draft(target="nights", **options).task == "regression"

    @pytest.mark.parametrize("options", [{"task": "classification"}, {"model": "logistic"}], ids=str)
    def test_an_option_keeps_the_classes(self, options):
        write_sites(nights=self.NIGHTS)
        assert draft(target="nights", **options).classes[:2] == ("1", "2")

    @pytest.mark.parametrize("values", [[0, 2, 4], [2019, 2020, 2021]], ids=str)
    def test_integers_that_are_no_usual_codes_may_be_a_number(self, values):
        write_sites(age=choose(values))
        assert ask(target="age") == [["--task regression", "--task classification"]]
        assert draft(target="age", task="classification").classes == tuple(map(str, values))

    @pytest.mark.parametrize(
        "name", ["week", "n_visits", "nights_in_hospital", "HospitalDays", "los", "active_7d", "falls"]
    )
    def test_a_time_or_a_count_may_be_a_number(self, name):
        write_sites(**{name: choose(np.arange(1, 9))})
        assert ask(target=name) == [["--task regression", "--task classification"]]

    @pytest.mark.parametrize("name", ["LOCATION", "school", "patnr"])
    def test_too_many_codes_are_no_number(self, name):
        write_sites(**{name: choose(np.arange(1, 90))})
        with pytest.raises(RequestError, match="is named as a code"):
            draft(target=name)
        assert draft(target=name, task="regression").task == "regression"

    def test_a_regression_of_a_small_count_names_the_families(self):
        write_sites(nights=choose(np.arange(1, 9)))
        with pytest.raises(RequestError, match=r"family: is missing.*poisson.*gaussian"):
            draft(target="nights", **GLM)

    @pytest.mark.parametrize("name", ["Zone", "home_state", "ward_code"])
    def test_many_integers_that_are_named_as_codes_may_be_classes(self, name):
        write_sites(**{name: 1 + ROW % 12, "score": choose(np.arange(1, 13))})
        assert ask(target=name) == [["--task classification", "--task regression"]]
        assert len(draft(target=name, task="classification").classes) == 12
        assert draft(target="score").task == "regression"

    def test_usual_codes_are_classes_without_a_question(self):
        write_sites(stage=choose([1, 2, 3]))
        assert draft(target="stage").classes == ("1", "2", "3")

    def test_one_stray_row_does_not_turn_two_classes_into_a_number(self):
        write_sites(died=np.where(ROW == 7, 9, ROW % 2))
        assert ask() == [["--missing died=9", "--missing died="]]
        assert draft(missing={"died": 9}).classes == ("0", "1")

    @pytest.mark.parametrize("options", [GLM, {"validate_column": "risk"}], ids=str)
    def test_the_event_of_an_effect_is_asked_for(self, options):
        write_sites(risk=choose(np.arange(1, 99) / 100, seed=4), died=choose([1, 2], p=[0.2, 0.8]))
        assert ask(**options) == [["--target died=1", "--target died=2"]]
        assert draft(target="died=1", **options).positive_class == "1"

    def test_a_prediction_needs_no_event(self):
        write_sites(died=choose([1, 2], p=[0.2, 0.8]))
        assert draft().positive_class == "1"

    def test_negative_amounts_count_as_zero_only_on_request(self):
        write_sites(cost=np.where(ROW % 50, np.random.default_rng(0).lognormal(5, 1, ROWS), -0.37 * ROW).round(2))
        assert ask(target="cost") == [["--link log", "--link identity"]]
        assert draft(target="cost", link="identity").link == "identity"


class TestInputs:
    def test_python_is_told_how_to_pass_a_reference(self):
        write_sites(pain=ROW % 5)
        with pytest.warns(fedbucket.StudyWarning, match=r"pass references=\['pain=0'\]"):
            draft(**GLM)
        assert draft(references=["pain=0"], **GLM).columns["pain"].kind == "category"

    @pytest.mark.parametrize(("name", "inputs"), [("dose", ["dose", "bmi"]), ("week", None)])
    def test_a_sequence_is_no_row_number_if_it_is_named_or_a_time(self, name, inputs):
        write_sites(**{name: 1 + ROW % (ROWS // 2), "line": ROW})
        assert set(draft(inputs=inputs, **GLM).features) == {name, "bmi"}

    @pytest.mark.parametrize("levels", [("no", "yes"), ("N", "Y"), ("false", "true")])
    def test_a_rare_yes_is_kept(self, levels):
        write_sites(dialysis=np.where(ROW % 60, *levels))
        assert draft(**GLM).columns["dialysis"].levels == levels

    def test_another_rare_word_is_not_published(self):
        write_sites(disease=np.where(ROW % 60, "no", "Fabry"))
        assert "disease" not in draft(**GLM).columns

    def test_ranges_that_lie_apart_need_a_confirmation(self):
        write_sites(weight=weigh_in_pounds())
        assert ask() == [["--same-unit weight"]]
        assert draft(same_units=["weight"]).columns["weight"].same_unit

    @pytest.mark.parametrize(("spread", "factor", "is_same"), [(0.3, 10, False), (2, 15, True), (2, 100, False)])
    def test_one_unit_is_likelier_if_the_sites_values_overlap(self, spread, factor, is_same):
        areas = np.random.default_rng(0).lognormal(5, spread, ROWS // 2)
        write_sites(area=np.outer([1, factor], areas).ravel())
        with pytest.raises(OpenQuestions) as stop:
            draft()
        assert (stop.value.questions[0].answers[0].field == "same_units") == is_same

    def test_counts_and_exposures_may_lie_apart(self):
        write_sites(falls=weigh_in_pounds(), years=weigh_in_pounds() / 7, n_beds=weigh_in_pounds() + 1)
        assert draft(target="falls", exposure="years", **GLM).family == "poisson"

    @pytest.mark.parametrize("blank", ["", " "])
    def test_a_group_that_is_named_once_gets_that_reason(self, blank):
        write_sites(ward=np.where(ROW % 50, blank, choose(["a", "b", "c"])))
        with pytest.raises(RequestError, match="only in its first row"):
            draft(inputs=["ward"], **GLM)
        with pytest.raises(RequestError, match="only in its first row"):
            fedbucket.new("north.csv", site="ward", target="died")

    @pytest.mark.parametrize("south_labels", ["", "Index,Verstorben\n"])
    def test_a_row_of_labels_is_named(self, south_labels):
        write_sites()
        for file, labels in {
            Path("north.csv"): "Body mass,Died in hospital\n",
            Path("south.csv"): south_labels,
        }.items():
            file.write_text(labels + file.read_text())
        with pytest.raises(fedbucket.FedbucketError, match=r"north\.csv: .* a row of labels"):
            draft()
