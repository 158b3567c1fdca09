"""Every output of a run on made-up rows says so, none judges joining, and the rows enter no real study."""

import csv
import json
import shlex
import shutil
import zipfile
from pathlib import Path

import pandas as pd
import pytest

import fedbucket
from fedbucket.protocol.errors import MadeUpRows, SettingsError, TaskError
from fedbucket.protocol.settings import read_federation
from fedbucket.reports.runs.folder import read_folder
from fedbucket.tables.rows.columns import read_split
from tests.support.data.dictionaries import CODEBOOK, format_stays
from tests.support.studies.member_folders import TABLE, MemberFolders, text
from tests.support.studies.parties import Parties
from tests.support.ui.command_line import fedbucket as run_command

pytestmark = pytest.mark.lengthy


def command(folder, line, status=0):
    process = run_command(*shlex.split(line), cwd=folder, status=status)
    return " ".join((process.stdout + process.stderr).split())


def is_marked(text):
    return any(mark in text.lower() for mark in ("made up", "made-up", "made_up"))


def draft(folder, options):
    (folder / "codebook.csv").write_text(CODEBOOK)
    command(folder, f"new study --dictionary codebook.csv {options} --client a=500 --client b=500")
    return folder / "study/federation.toml"


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """A folder with the draft "study", its finished run, that run's output, and real.csv."""
    folder = tmp_path_factory.mktemp("rehearsal")
    draft(folder, "--target died --input age --input ward")
    (folder / "output.txt").write_text(command(folder, "run study/federation.toml --rounds 3 --out runs/study"))
    (folder / "real.csv").write_text(format_stays(0, rows=30))
    return folder


def test_the_run_gives_no_verdict_on_joining(folder):
    assert "Made-up rows: " in (folder / "output.txt").read_text()
    summary = json.loads((folder / "runs/study/summary.json").read_text())
    assert not summary["alone"]
    assert "local-only" not in (folder / "output.txt").read_text().lower()
    assert "significantly" not in (folder / "output.txt").read_text()
    assert "made-up rows" in command(folder, "client personalize study/clients/a.toml", status=1)


@pytest.mark.parametrize("form", ["csv", "json", "svg", "docx", "onnx", "tensorboard"])
def test_every_exported_file_is_marked(folder, form):
    assert is_marked(command(folder, f"export runs/study --to {form} --out {form}"))
    files = list((folder / form).iterdir())
    assert files
    for file in files:
        content = zipfile.ZipFile(file).read("word/document.xml") if form == "docx" else file.read_bytes()
        assert is_marked(content.decode(errors="replace")), file.name
        if form == "svg":  # the mark is drawn, and not only in the hidden title
            assert b">Made-up rows</text>" in content


@pytest.mark.parametrize(
    "line",
    [
        "status runs/study",
        "status {bucket}",
        "watch runs/study",
        "studies --parent {bucket}",
        "studies --parent {bucket} --json",
        "compare runs/study {bucket}",
        "predict --parent {bucket} real.csv",
    ],
)
def test_other_commands_say_so_too(folder, line):
    bucket = (folder / "runs/study/buckets/parent").as_uri()
    assert is_marked(command(folder, line.format(bucket=bucket)))


def test_the_status_has_a_field_for_the_mark(folder):
    assert json.loads(command(folder, "status runs/study --json"))["made_up_rows"] is True


def test_a_copy_of_the_model_keeps_the_mark(folder, tmp_path):
    copy = shutil.copy(folder / "runs/study/model.safetensors", tmp_path)
    with pytest.warns(UserWarning, match="made up"):
        fedbucket.load(copy).predict({"age": [50], "ward": [1]})
    command(folder, f"predict {copy} real.csv --out {tmp_path}/risks.csv")
    assert pd.read_csv(tmp_path / "risks.csv")["made_up_rows"].all()


def test_the_draft_itself_is_not_marked(folder):
    assert not read_federation(folder / "study/federation.toml").table.made_up


class TestRealStudies:
    def test_new_refuses_the_rows(self, folder):
        assert "made-up rows" in command(folder, "new other --from study/made-up/a.csv --target died", status=1)

    def test_a_site_refuses_them_in_any_format(self, folder, tmp_path):
        pd.read_csv(folder / "study/made-up/a.csv").to_parquet(tmp_path / "rows.parquet")
        table = read_federation(folder / "study/federation.toml").table
        for file in (folder / "study/made-up/a.csv", tmp_path / "rows.parquet"):
            with pytest.raises(MadeUpRows):
                read_split(file, table, holdout_key=bytes(32))

    @pytest.mark.parametrize("respell", [str.upper, lambda name: name.replace("_", " ").title()])
    def test_a_site_refuses_them_under_a_respelt_header(self, folder, tmp_path, respell):
        pd.read_csv(folder / "study/made-up/a.csv").rename(columns=respell).to_csv(tmp_path / "rows.csv", index=False)
        table = read_federation(folder / "study/federation.toml").table
        with pytest.raises(MadeUpRows):
            read_split(tmp_path / "rows.csv", table, holdout_key=bytes(32))

    def test_a_member_can_neither_join_with_them_nor_offer_them(self, folder, tmp_path):
        parties = Parties(tmp_path)
        parties.invite()
        parties.admit("hill")
        made_up = folder / "study/made-up/a.csv"
        offer = f"offer client.toml --table stays --data {made_up} --examples 500 --yes"
        assert "made-up rows" in parties.run("hill", offer, status=1)
        parties.parent(f"invite {folder}/study/federation.toml --name care")
        join = f"join ../parent/care.invitation.json --id lake --data {made_up} --budget 9"
        assert "made-up rows" in parties.run("lake", join, status=1)

    def test_start_warns_of_validating_their_model(self, folder, tmp_path):
        command(folder, f"new {tmp_path}/check --dictionary codebook.csv --validate runs/study")
        output = command(tmp_path, f"start check/federation.toml --parent {(tmp_path / 'bucket').as_uri()}")
        assert "fitted to made-up rows" in output


class TestRealRows:
    def test_start_refuses_the_mark(self, tmp_path):
        parties = Parties(tmp_path)
        parties.invite()
        parties.admit("hill")
        parties.admit("lake")
        start = "start federation.toml --purpose Trial --set table.made_up=true --yes"
        assert "marks a local rehearsal" in parties.parent(start, status=1)
        assert not list((tmp_path / "bucket").rglob("federation.json"))

    def test_start_refuses_it_outside_a_consortium(self, tmp_path):
        file = draft(tmp_path, "--target died --input age")
        file.write_text(file.read_text().replace("[table]\n", "[table]\nmade_up = true\n"))
        start = f"start {file} --parent {(tmp_path / 'bucket').as_uri()}"
        assert "marks a local rehearsal" in command(tmp_path, start, status=1)

    def test_a_member_refuses_a_marked_study(self, tmp_path):
        grove = MemberFolders(tmp_path)
        grove.start(table=TABLE | {"made_up": True})
        assert "marked as made up, but would use your real rows" in text(grove.approve("alder"))
        assert not grove.reservations("alder")

    @pytest.mark.parametrize("version", [1, 2])
    def test_a_site_reads_none_under_the_mark(self, folder, version):
        table = read_folder(folder / "study/federation.toml").settings.table.model_copy(update={"version": version})
        with pytest.raises(TaskError, match="expected made-up rows"):
            read_split(folder / "real.csv", table, holdout_key=bytes(32))

    def test_a_local_run_refuses_a_real_file_among_made_up_ones(self, tmp_path):
        draft(tmp_path, "--target died --input age")
        (tmp_path / "study/made-up/b.csv").write_text(format_stays(0))
        assert "expected made-up rows" in command(tmp_path, "run study/federation.toml", status=1)


def test_no_made_up_cell_is_a_formula(tmp_path):
    fields = [
        {"name": "@ward", "type": "string", "constraints": {"enum": ["=1+1", "-ve", "-1"]}},
        {"name": "died", "type": "boolean"},
    ]
    (tmp_path / "schema.json").write_text(json.dumps({"fields": fields}))
    command(tmp_path, "new study --dictionary schema.json --target died --client a=200 --client b=200")
    file = tmp_path / "study/made-up/a.csv"
    cells = {cell for row in csv.reader(file.read_text("utf-8").splitlines()) for cell in row}
    assert {cell for cell in cells if cell.strip().startswith(("=", "+", "-", "@"))} == {"-1"}
    table = read_folder(tmp_path / "study/federation.toml").settings.table
    wards = read_split(file, table, holdout_key=bytes(32)).training.values["@ward"]
    assert {0, 1, 2} <= set(wards.tolist())
    assert table.columns["@ward"].levels[:3] == ("=1+1", "-ve", "-1")


def test_a_network_gets_ranges_only_for_made_up_rows(tmp_path):
    file = draft(tmp_path, "--target died --model mlp --input age --input admitted")
    ages = pd.concat(pd.read_csv(path)["age"] for path in (tmp_path / "study/made-up").iterdir())
    assert read_folder(file).settings.table.columns["age"].range == (ages.min(), ages.max())
    for site in "ab":
        Path(tmp_path, f"study/made-up/{site}.csv").write_text(format_stays(0))
    with pytest.raises(SettingsError, match="range: is missing"):
        read_folder(file)


@pytest.mark.slow
def test_a_baseline_table_is_marked_and_changes_no_setting(tmp_path):
    file = draft(tmp_path, "--target died --input age")
    file.write_text(file.read_text().replace("ignore = ", 'learned = ["age"]\nignore = '))
    before = file.read_text()
    assert "Made-up rows" in command(tmp_path, "statistics study/federation.toml")
    assert file.read_text() == before
    for table in (tmp_path / "runs/study").glob("*.csv"):
        assert is_marked(table.read_text())
