"""No output option destroys a file. A command that gets such an option must get an entry in `WRITERS`."""

import json
import shlex
import shutil
import signal
import sqlite3
import subprocess
import sys
from contextlib import chdir, closing, contextmanager
from pathlib import Path
from typing import NamedTuple

import click
import docx
import numpy as np
import pandas as pd
import pytest
from click.testing import CliRunner

from fedbucket.deployment.cloud.s3_policies import s3_policies
from fedbucket.local.simulator import Simulator
from fedbucket.protocol.weights import layout
from fedbucket.ui.cli import COMMANDS, load_command, main
from tests.support.data.orders import HEADER, draw_orders, save
from tests.support.deployment.finished_client import deploy
from tests.support.federations.connected import Federation
from tests.support.learners.table_studies import write_study
from tests.support.studies.parties import Parties

resource = pytest.importorskip("resource")


class Writer(NamedTuple):
    """A command line that writes the file `{out}`, or `inside` if `{out}` is a folder.

    Attributes:
        is_repeatable: whether the command replaces its own earlier output.
    """

    line: str
    name: str = "out"
    inside: str = ""
    is_repeatable: bool = True
    status_if_kept: tuple[int, ...] = (1, 2)


EXPORT = "export runs/study --out {out} --to"
WRITERS = {
    "admit --out": [Writer("admit basel/basel.card.json --parent {bucket} --out {out}", inside="parent.json")],
    "approve --sheet": [Writer("approve basel/client.toml --study one --show --sheet {out}", "out.html")],
    "bridge flower --out": [Writer("bridge flower quickstart.client_app:app --out {out}", is_repeatable=False)],
    "client fetch --out": [
        Writer("client fetch {script} --timeout 0 --out {out}", name) for name in ("out.safetensors", "out.npz")
    ],
    "client personalize --out": [Writer("client personalize study/clients/a.toml --run runs/study --out {out}")],
    "client run --out": [
        # It serves other studies too, so it only warns. A model in the way makes it choose another folder.
        Writer(
            "client run site/client.toml --once --out {out}",
            inside=f"study/{name}",
            is_repeatable=False,
            status_if_kept=(0,),
        )
        for name in ("federation.json", "model.safetensors")
    ],
    "compare --page": [Writer("compare runs/study runs/other --page {out}", "out.html")],
    "emulate --out": [Writer("emulate study --out {out}", inside="model.safetensors", is_repeatable=False)],
    "export --out": [
        Writer(f"{EXPORT} csv", inside="model.safetensors"),
        Writer(f"{EXPORT} csv", inside="metrics.csv"),
        Writer(f"{EXPORT} json", inside="run.json"),
        Writer(f"{EXPORT} tensorboard", inside="events.out.tfevents.0.fedbucket"),
        Writer(f"{EXPORT} docx", "out.docx"),
        Writer(f"{EXPORT} onnx", "out.onnx"),
    ],
    "extract --out": [Writer("extract cohort.sql --out {out}", "out.parquet")],
    "invite --out": [Writer("invite --name cardio --parent {bucket} --out {out}", "out.json")],
    "join --client": [Writer("join parent/cardio.invitation.json --id bern --client {out}", is_repeatable=False)],
    "join --out": [Writer("join parent/cardio.invitation.json --client basel/client.toml --out {out}", "out.json")],
    "keygen path": [Writer("keygen {out}", is_repeatable=False)],
    "new path": [Writer("new {out} --from a.csv --target returned", is_repeatable=False)],
    "package --out": [Writer("package gcp --out {out}", inside="gcp-parent.zip")],
    "predict --out": [Writer("predict runs/study a.csv --out {out}", "out.csv")],
    "report --out": [Writer("report runs/study --out {out}", "out.html")],
    "run --out": [Writer("run study --simulate --out {out}", inside="model.safetensors", is_repeatable=False)],
    "sheet --out": [Writer("sheet study --out {out}", "out.html")],
    "statistics --out": [Writer("statistics study --out {out}", inside="statistics.html")],
}
EVERY_WRITER = {f"{option} {w.inside or w.name}": w for option, writers in WRITERS.items() for w in writers}
REPEATABLE = {name: writer for name, writer in EVERY_WRITER.items() if writer.is_repeatable}


def test_every_output_option_is_tried():
    options = set()
    for name in COMMANDS:
        for parameter in load_command(name).params:
            may_be_new = isinstance(parameter.type, click.Path) and not parameter.type.exists
            if may_be_new or "--out" in parameter.opts:
                options.add(f"{name} {parameter.opts[0]}")
    assert options == set(WRITERS)


class Office:
    """A folder with what each command needs: runs, a consortium, a study for scripts, a database and an app."""

    def __init__(self, folder):
        self.folder = folder
        self.parties = Parties(folder)
        self.names = {"bucket": self.parties.url}

    def run(self, line, out="", status=(0,)):
        environment = {"XDG_STATE_HOME": str(self.folder / "home"), "FEDBUCKET_DATABASE_URL": "sqlite:///site.db"}
        words = shlex.split(line.format(out=out, **self.names))
        with chdir(self.folder):
            result = CliRunner().invoke(main, words, env=environment, catch_exceptions=False)
        assert result.exit_code in status, result.output
        return result.output


@pytest.fixture(scope="module")
def office(tmp_path_factory):
    office = Office(tmp_path_factory.mktemp("office"))
    folder = office.folder
    parties = office.parties
    with pytest.MonkeyPatch.context() as patch:
        for module in ("run", "statistics"):
            patch.setattr(f"fedbucket.local.{module}.Pool", Simulator)
        patch.setattr("fedbucket.local.progress.log_above_progress_line", lambda: None)
        patch.setattr("fedbucket.ui.cli.client.client_run.log_to_terminal", lambda: None)
        # Only an S3 bucket has policies.
        patch.setattr(
            "fedbucket.ui.cli.consortium.admit.s3_policies", lambda _, members: s3_policies("s3://shared", members)
        )

        save(folder / "a.csv", [HEADER, *draw_orders(300)])
        for name in ("study", "other"):
            office.run(f"new {name} --from a.csv --target returned --no-privacy")
            office.run(f"run {name} --simulate --no-baselines")
        parties.invite()
        parties.admit("basel", "lyon")
        parties.parent("start federation.toml --name one --purpose Audit --set rounds=8")
        write_study(folder / "trial", "additive", "binary", count=300)
        office.run("run trial --no-baselines --out finished/runs/study")
        shutil.move(folder / "trial", folder / "finished/study")
        deploy(folder / "finished/runs/study", folder / "site")
        office.run("client run site/client.toml --once")
        assert (folder / "site/models/study/model.safetensors").exists()
        (folder / "scripts").mkdir()
        with chdir(folder / "scripts"):
            office.names["script"] = Federation(folder / "scripts").file()
        (folder / "pyproject.toml").write_text("[tool.flwr.app.config]\n")
        (folder / "cohort.sql").write_text("SELECT 1 AS age")
        with closing(sqlite3.connect(folder / "site.db")) as database:
            database.execute("CREATE TABLE visits (age)")
        office.run("keygen site.key")
        pd.read_csv(folder / "a.csv").to_parquet(folder / "a.parquet")
        np.savez(folder / "a.npz", ages=np.arange(9))
        (folder / "a.json").write_text(json.dumps({"format": "notes"}))
        (folder / "a.safetensors").write_bytes(layout.dump({"unrelated": np.zeros(3, np.float32)}, {}))
        yield office


def locate(writer, folder):
    """Return the value of the option, and the file that it leads to."""
    out = folder / writer.name
    file = out / writer.inside
    file.parent.mkdir(parents=True, exist_ok=True)
    return out, file


@pytest.mark.lengthy
@pytest.mark.parametrize("writer", EVERY_WRITER.values(), ids=EVERY_WRITER)
def test_another_kind_of_file_is_kept(office, tmp_path, writer):
    victims = ["a.csv", "site.key", "a.safetensors"]
    victims += [name for name in ("a.parquet", "a.npz", "a.json") if Path(writer.inside or writer.name).suffix in name]
    for number, victim in enumerate(victims):
        out, file = locate(writer, tmp_path / str(number))
        shutil.copy(office.folder / victim, file)
        output = office.run(writer.line, out, writer.status_if_kept)
        assert file.read_bytes() == (office.folder / victim).read_bytes()
        assert str(out) in output or writer.status_if_kept == (0,)


@pytest.mark.lengthy
def test_another_page_and_an_edited_document_are_kept(office, tmp_path):
    page = tmp_path / "index.html"
    page.write_text("<!doctype html><html><body><table><tr><td>age</td></tr></table></body></html>")
    assert "is not a page of fedbucket" in office.run("report runs/study --out {out}", page, status=(1,))

    manuscript = tmp_path / "manuscript.docx"
    office.run(f"{EXPORT} docx", manuscript)
    document = docx.Document(manuscript)
    document.add_paragraph("Discussion")
    document.save(manuscript)
    assert "is not an unedited Word export" in office.run(f"{EXPORT} docx", manuscript, status=(1,))
    assert docx.Document(manuscript).paragraphs[-1].text == "Discussion"


@pytest.mark.lengthy
def test_another_members_card_is_kept(tmp_path):
    parties = Parties(tmp_path)
    parties.invite()
    parties.join("basel")
    assert "is not a card of lyon" in parties.join("lyon", f"--out {parties.card('basel')}", status=1)


@contextmanager
def limiting_files_to(size):
    """Let writes fail as on a full disk."""
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)


@pytest.mark.sampled(cases=6)
@pytest.mark.lengthy
@pytest.mark.parametrize("writer", REPEATABLE.values(), ids=REPEATABLE)
def test_an_earlier_output_is_replaced_only_by_a_complete_one(office, tmp_path, writer):
    out, file = locate(writer, tmp_path)
    office.run(writer.line, out)
    first_inode = file.stat().st_ino
    (tmp_path / "link").hardlink_to(file)  # keeps the inode's number from being reused
    office.run(writer.line, out)
    assert file.stat().st_ino != first_inode
    earlier = file.read_bytes()
    with limiting_files_to(len(earlier) * 9 // 10):
        output = office.run(writer.line, out, status=(1,))
    assert file.read_bytes() == earlier
    assert "File too large" in output
    assert not list(tmp_path.rglob("draft"))


@pytest.mark.lengthy
def test_a_full_disk_is_reported_with_the_path(office, tmp_path):
    with limiting_files_to(1000):
        output = office.run("report runs/study --out {out}", tmp_path / "a.html", status=(1,))
    assert f"{tmp_path / 'a.html'}: File too large" in output


@pytest.mark.lengthy
def test_predictions_that_are_read_are_kept(office, tmp_path):
    """A validation's table may well be an earlier output, with the outcome kept."""
    keep_all = " ".join(f"--keep {name}" for name in HEADER)
    scored = tmp_path / "scored.csv"
    office.run(f"predict runs/study a.csv {keep_all} --out {{out}}", scored)
    earlier = scored.read_bytes()
    client = tmp_path / "client.toml"
    client.write_text((office.folder / "study/clients/a.toml").read_text().replace("../../a.csv", "scored.csv"))
    for arguments in (scored, tmp_path, f"a.csv --client {client}"):
        office.run(f"predict runs/study {arguments} --out {{out}}", scored, status=(1,))
    assert scored.read_bytes() == earlier


@pytest.mark.lengthy
def test_a_table_that_ends_with_a_risk_is_no_prediction(office, tmp_path):
    (tmp_path / "b.csv").write_text("age,risk\n40,0.2\n")
    assert "is not an earlier output" in office.run("predict runs/study a.csv --out {out}", tmp_path / "b.csv", (1,))


@pytest.mark.lengthy
def test_predict_writes_no_csv_under_a_workbooks_name(office, tmp_path):
    assert "risks.csv" in office.run("predict runs/study a.csv --out {out}", tmp_path / "risks.xlsx", status=(1,))
    assert not list(tmp_path.iterdir())


@pytest.mark.lengthy
def test_export_keeps_another_studys_model_and_a_runs_own(office, tmp_path):
    office.run("export runs/other --to csv --out {out}", tmp_path / "paper")
    office.run("run study --simulate --no-baselines --set train.seed=5 --out {out}", tmp_path / "run")
    for folder in (tmp_path / "paper", tmp_path / "run"):
        earlier = {file: file.read_bytes() for file in folder.glob("*.*")}
        office.run(f"{EXPORT} csv", folder, status=(1,))
        assert {file: file.read_bytes() for file in folder.glob("*.*")} == earlier


@pytest.mark.lengthy
def test_a_killed_new_leaves_no_study(office, tmp_path):
    script = """
import os, signal
from fedbucket.studies.create.trial_sites import TrialSites
from fedbucket.ui.cli import main
TrialSites.write_rows = lambda *_: os.kill(os.getpid(), signal.SIGKILL)
main()
"""
    line = f"new {tmp_path}/study --from {office.folder}/a.csv --site-column depot --target returned"
    assert subprocess.run([sys.executable, "-c", script, *line.split()], check=False).returncode == -signal.SIGKILL
    assert not (tmp_path / "study").exists()
    office.run(line)
    assert [path.name for path in tmp_path.iterdir()] == ["study"]
