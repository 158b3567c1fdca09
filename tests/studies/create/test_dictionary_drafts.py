"""`new --dictionary` drafts every kind of table study without a row, and the made-up rows fit each draft."""

import csv
import json
import shlex
import tomllib
from pathlib import Path

import pytest

import fedbucket
from fedbucket.protocol.errors import FedbucketError
from fedbucket.protocol.settings import Table, validate
from fedbucket.protocol.settings.drafts import complete_draft
from fedbucket.tables.rows.columns import join_columns, read_split
from tests.support.data.dictionaries import CODEBOOK, REDCAP_HEADER, format_csv, format_stays, redcap_field
from tests.support.ui.command_line import fedbucket as run_command

pytestmark = pytest.mark.lengthy

SCORE = 'link = "logit"\nintercept = -4\ncoefficients.age = 0.05\n'


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("codebook.csv").write_text(CODEBOOK)


def command(line, status=0):
    process = run_command(*shlex.split(line), cwd=Path.cwd(), status=status)
    return " ".join((process.stdout + process.stderr).split())


def new(options, name="study", dictionary="codebook.csv", status=0):
    return command(f"new {name} --dictionary {dictionary} {options}", status)


def read_draft(name="study"):
    return tomllib.loads(Path(name, "federation.toml").read_text())


def read_table(name="study"):
    return validate(Table, complete_draft(read_draft(name), name)["table"], name)


def read_rows(site="site-a"):
    with Path(f"study/made-up/{site}.csv").open() as file:
        return list(csv.DictReader(file))


@pytest.mark.parametrize(
    ("options", "model"),
    [
        ("--target visits --exposure months --include 'age >= 80' --include 'ward in 1, 2'", "additive"),
        ("--target ward --person record_id", "additive"),
        ("--target died --model trees --no-privacy", "trees"),
        ("--target died --model glm --input 'log(visits)' --input ward --interaction 'ward:log(visits)'", "glm"),
        ("--target visits --model glm --exposure months --bounds 0 30", "glm"),
        ("--time months --event died --follow-up 36 --horizon 12 --group ward", "survival"),
        ("--validate score.toml --target died --by smoker", "validation"),
        pytest.param("--target died --model mlp --private-score", "mlp", marks=pytest.mark.slow),
    ],
)
def test_made_up_rows_pass_the_check_of_every_kind(options, model):
    Path("score.toml").write_text(SCORE)
    new(f"{options} --client north=400")
    assert read_table().model == model
    assert "made up" in command("check study/federation.toml")


@pytest.mark.parametrize("options", ["", "--model logistic"])
def test_no_effect_of_missing_values_is_assumed(options):
    new(f"--target died {options}")
    assert [name for name, column in read_draft()["table"]["columns"].items() if "missing" in column] == []


@pytest.mark.slow
def test_a_text_classifier_gets_made_up_texts():
    pytest.importorskip("transformers")
    from tests.support.learners.tiny_encoders import save_encoder

    save_encoder(Path("encoder"), "text")
    new("--text note --target died --encoder encoder")
    assert read_table().inputs == ["note"]
    assert all(row["note"] for row in read_rows())


def test_the_draft_equals_one_from_rows_where_no_row_matters():
    for seed, site in enumerate("abc"):
        Path(f"{site}.csv").write_text(format_stays(seed, rows=500))
    inputs = "--target died=1 --input weight --input smoker"
    command(f"new pilot --from a.csv b.csv c.csv {inputs}")
    new(f"{inputs} --client a=500 --client b=500 --client c=500")
    pilot, draft = read_draft("pilot"), read_draft()
    for content in (pilot, draft):
        del content["name"], content["client"]
        for name in ("columns", "typical_sizes", "ignore"):
            content["table"].pop(name, None)
    assert draft == pilot


class TestColumns:
    def test_limits_are_plausible_values_and_no_range(self):
        new("--target died")
        age = read_table().columns["age"]
        assert (age.plausible, age.range, age.unit, age.label) == ((18, 110), None, "years", "Age")

    @pytest.mark.parametrize("target", ["died", "weight --link identity"])
    def test_a_network_gets_no_range(self, target):
        new(f"--target {target} --model mlp")
        assert not [name for name, column in read_draft()["table"]["columns"].items() if "range" in column]
        output = command(f"start study/federation.toml --parent {Path('bucket').resolve().as_uri()}", status=1)
        assert "--statistics" in output
        assert "--ranges" in output

    def test_a_private_regression_asks_for_bounds(self):
        assert "--bounds" in new("--target weight --model glm", status=1)

    def test_missing_codes_apply_at_every_site(self):
        new("--target died")
        Path("real.csv").write_text(format_stays(0))
        rows = join_columns(list(read_split(Path("real.csv"), read_table(), holdout_key=bytes(32))))
        ages = rows.values["age"]
        assert 15 < (ages != ages).sum() < 50
        assert not (ages == 999).any()

    def test_a_site_is_not_warned_of_an_agreed_missing_code(self):
        new("--target died --client a=300")
        Path("study/made-up/a.csv").write_text(format_stays(0))
        assert "999" not in command("check study/clients/a.toml")

    def test_an_identifier_is_used_only_as_the_person(self):
        assert "identifier" in new("--target died --input record_id", status=1)
        new("--target died --person record_id")
        assert read_table().person == "record_id"
        assert read_draft()["privacy"]["unit"] == "person"

    def test_a_private_target_that_is_never_negative_gets_the_log_link(self):
        assert "log link" in new("--target visits")
        assert read_table().never_negative
        assert read_table().link == "log"

    @pytest.mark.parametrize("option", ["--link identity", "--no-privacy"])
    def test_an_amount_can_keep_the_identity_link(self, option):
        new(f"--target visits {option}")
        assert read_table().link == "identity"

    def test_a_private_target_without_a_lower_limit_needs_a_link(self):
        Path("open.csv").write_text("name,type\nage,number\ncost,number\n")
        assert "--link: is missing" in new("--target cost", dictionary="open.csv", status=1)
        assert not Path("study").exists()


class TestCodes:
    """In the codebook, died is coded 1 for yes, 2 for no and 8 for unknown."""

    @pytest.mark.parametrize(
        ("options", "event"),
        [
            ("--target died", "1"),
            ("--target died=no", "2"),
            ("--target died --model glm", "1"),
            ("--time months --event died --horizon 12", "1"),
            ("--time months --event died=No --horizon 12", "2"),
        ],
    )
    def test_labels_decide_the_event(self, options, event):
        new(options)
        table = read_table()
        assert sorted(table.classes) == ["1", "2"]
        assert table.positive_class == event

    def test_a_label_overrules_its_code(self):
        Path("codebook.csv").write_text("name,type,levels\nt,number,\nx,number,\nstatus,binary,0=dead; 1=alive\n")
        new("--time t --event status --horizon 5")
        assert read_table().survival.event == "0"

    def test_an_unclear_event_of_a_survival_study_is_asked_for(self):
        Path("codebook.csv").write_text("name,type,levels\nt,number,\nx,number,\nstatus,binary,0=A; 1=B\n")
        assert "--event status=1" in new("--time t --event status --horizon 5", status=1)

    def test_references_follow_labels(self):
        fields = [
            redcap_field("id"),
            redcap_field("arm", "radio", choices="1, Drug | 2, Placebo | 3, Both"),
            redcap_field("ward", "radio", choices="1, Medicine | 2, Surgery"),
            redcap_field("died", "yesno"),
        ]
        Path("fields.csv").write_text(format_csv([REDCAP_HEADER, *fields]), newline="")
        new("--target died --model glm --reference ward=surgery", dictionary="fields.csv")
        columns = read_table().columns
        assert (columns["arm"].reference, columns["ward"].reference) == ("2", "2")


class TestWhatRowsWouldTell:
    def test_the_follow_up_is_asked_for(self):
        assert "--follow-up" in new("--time months --event died", status=1)
        new("--time months --event died --follow-up 60 --horizon 24")
        grid = read_table().survival.grid
        assert grid[-1] == 60
        assert 24 in grid

    def test_the_default_sizes_are_stated(self):
        assert "1,000 rows" in new("--target died")
        assert [site["examples"] for site in read_draft()["client"]] == [800] * 3

    def test_given_sizes_are_used(self):
        assert "assume" not in new("--target died --client north=250 --client south=50")
        assert [site["examples"] for site in read_draft()["client"]] == [200, 40]
        assert len(read_rows("north")) == 250

    def test_a_column_names_the_sites(self):
        new("--target died --site-column ward")
        assert [site["id"] for site in read_draft()["client"]] == ["medicine", "surgery", "intensive-care"]
        assert "ward" not in read_table().columns


def test_made_up_rows_have_every_level_and_some_missing_cells():
    levels = [f"code {number}" for number in range(150)]
    Path("codebook.csv").write_text(CODEBOOK + f"code,category,{'|'.join(levels)},,,,\n")
    new("--target died --client north=200")
    rows = read_rows("north")
    assert {row["code"] for row in rows} >= set(levels)
    assert 0 < sum("" in row.values() for row in rows) < 10
    assert all(18 <= int(row["age"]) <= 110 for row in rows if row["age"])


class TestEarlierStudies:
    @pytest.fixture(autouse=True)
    def pilot(self, folder):
        Path("a.csv").write_text(format_stays(0, rows=400))
        command("new pilot --from a.csv --target died --model mlp --input weight --input smoker --input visits")

    def test_its_outcome_is_the_default_target_and_no_input(self):
        new("", dictionary="pilot/federation.toml")
        assert read_table().target == "died"
        new("--target smoker --link log", name="other", dictionary="pilot/federation.toml")
        assert read_table("other").inputs == ["visits", "weight"]

    def test_ranges_that_came_from_data_are_dropped(self):
        new("--model mlp", dictionary="pilot/federation.toml")
        assert read_table().columns["weight"].range is None

    def test_an_invitation_is_a_dictionary(self):
        new("--target died")
        command(f"invite study/federation.toml --parent {Path('bucket').resolve().as_uri()} --name care")
        new("", name="again", dictionary="care.invitation.json")
        assert read_table("again").columns == read_table().columns


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        ("age,ward,died\n", "a header and no rows"),
        (CODEBOOK, "is a codebook"),
        (format_csv([REDCAP_HEADER, redcap_field("id"), redcap_field("died", "yesno")]), "is a REDCap"),
        (json.dumps({"fields": [{"name": "died"}]}), "is a Table Schema"),
    ],
)
def test_from_names_a_file_without_rows(content, expected):
    Path("file.csv").write_text(content)
    output = command("new study --from file.csv --target died", status=1)
    assert expected in output
    assert "--dictionary" in output


@pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")
class TestPython:
    def test_it_drafts_what_the_command_drafts(self):
        new("--time months --event died --follow-up 36 --client a=300 --client b=500")
        options = {"time": "months", "event": "died", "follow_up": 36, "sites": {"a": 300, "b": 500}}
        study = fedbucket.new(dictionary="codebook.csv", **options)
        assert "made-up" in repr(study)
        study.save("saved")
        assert read_draft("saved") == read_draft()
        assert not Path("saved/made-up").exists()

    def test_a_baseline_table_keeps_every_level_and_row(self):
        table = fedbucket.new(dictionary="codebook.csv", model="statistics", by="ward").settings.table
        assert table.columns["died"].levels == ("1", "2", "8")
        assert table.outcome is None

    @pytest.mark.parametrize(
        "options", [{"data": "a.csv"}, {"sites": 1}, {"sites": {"a": 0}}, {"sites": {"A b": 5}}, {"table": "births"}]
    )
    def test_bad_arguments_are_refused(self, options):
        with pytest.raises(FedbucketError):
            fedbucket.new(dictionary="codebook.csv", target="died", **options)
