"""A draft that omits its methods gets today's. What an earlier draft has stored is not affected."""

import json
import re
import shutil
from pathlib import Path

import pytest

import fedbucket
from fedbucket.local.simulator import Simulator
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.settings import current_methods, retired
from fedbucket.ui.cli import main
from tests.compatibility.mixed_consortium import open_versions
from tests.compatibility.table_studies import GLM, SITES, write_tables

pytestmark = pytest.mark.lengthy

DRAFT = Path("study/federation.toml")
FILES = [f"{site}.csv" for site in SITES]
TABLE_VERSIONS = ("version", "method", "holdout", "skip_empty_lines", "range_method")
FEDAVG_VERSIONS = ("auto_rates", "moment_weights", "fedavg_version")


@pytest.fixture(scope="module")
def versions(tmp_path_factory):
    with open_versions(tmp_path_factory.mktemp("versions").resolve()) as runners:
        yield runners


@pytest.fixture
def commands(versions, tmp_path, monkeypatch):
    """The command runners of the release and of this checkout, in a folder with tables."""
    monkeypatch.chdir(tmp_path)
    write_tables()
    return [lambda *words, run=run, **options: run(tmp_path, *words, **options) for run in versions]


def delete_lines(names, file=DRAFT):
    file.write_text(re.sub(rf"(?m)^({'|'.join(names)}) = .*\n", "", file.read_text()))


def add_line(file, heading, line):
    file.write_text(file.read_text().replace(heading, f"{heading}\n{line}"))


def read_files(folder):
    return {path: path.read_bytes() for path in Path(folder).rglob("*.json")}


@pytest.mark.parametrize("options", [(), ("--no-privacy",), ("--from", *FILES), (*GLM, "--from", *FILES)])
def test_new_writes_no_method_and_no_rate_that_means_automatic(commands, options):
    _, current = commands
    current("new", "study", *options)
    names = "|".join((*TABLE_VERSIONS, *FEDAVG_VERSIONS, "tuning_version", "prior", "site_penalty"))
    assert re.findall(rf"(?m)^(?:{names}) = .*|= 0\.0025|= 0\.015", DRAFT.read_text()) == []


def test_a_run_resumes_with_its_stored_methods_and_pins(commands):
    released, current = commands
    released("new", "study", "--no-privacy", "--rounds", 3)
    add_line(DRAFT, "[train]", "moment_weights = false")
    Path("study/local.toml").write_text("baselines = false\n")
    summary = json.loads(released("run", DRAFT, "--json"))
    delete_lines(["moment_weights"])
    for client in Path("study/clients").glob("*.toml"):
        add_line(client, "[[agreement]]", f'settings_sha256 = "{summary["settings_sha256"]}"')
    public = Path("runs/study/buckets/parent/study/public")
    assert current("settings", public / "federation.json") == (public / "federation.json").read_text()
    assert current("settings", DRAFT) != (public / "federation.json").read_text()

    assert json.loads(current("run", DRAFT, "--json"))["settings_sha256"] == summary["settings_sha256"]
    current("check", DRAFT)

    for client in Path("study/clients").glob("*.toml"):
        delete_lines(["settings_sha256"], client)
    add_line(DRAFT, "[train]", "moment_weights = true")
    assert "train.moment_weights: true here" in current("run", DRAFT, expected=1)


def test_a_repeated_start_keeps_the_stored_methods(commands):
    released, current = commands
    released("new", "study", *GLM, "--from", *FILES)
    add_line(DRAFT, "[table.glm]", 'prior = "normal"')
    start = ("start", DRAFT, "--parent", Path("parent").resolve().as_uri(), "--task", "table", "--yes")
    released(*start)
    delete_lines(["prior"])
    published = read_files("parent")
    current(*start)
    assert read_files("parent") == published

    add_line(DRAFT, "[table.glm]", 'prior = "cauchy"')
    assert 'table.glm.prior: "cauchy" here' in current(*start, expected=1)


def test_repeated_statistics_open_the_stored_result(commands):
    released, current = commands
    released("new", "study", "--from", *FILES)
    delete_lines(["learned"])
    first = json.loads(released("statistics", DRAFT, "--json"))
    ledgers = read_files("runs/study/private")
    assert json.loads(current("statistics", DRAFT, "--json"))["columns"] == first["columns"]
    assert read_files("runs/study/private") == ledgers


def test_repeated_statistics_of_a_retired_method_charge_nothing(commands, monkeypatch):
    _, current = commands
    current("new", "study", "--from", *FILES)
    delete_lines(["learned"])
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(current_methods, "NEWEST_RANGE_METHOD", 1)
        earlier_release.setattr(retired, "_find_in_table", lambda *_: ())
        earlier_release.setattr("fedbucket.local.statistics.Pool", Simulator)  # in this process
        main(["statistics", str(DRAFT)], standalone_mode=False)
    ledgers = read_files("runs/study/private")

    refusal = current("statistics", DRAFT, expected=1)
    assert read_files("runs/study/private") == ledgers
    (stored,) = Path("runs/study").glob("study-counts-*")
    assert f"`fedbucket report {stored.resolve()}`" in refusal
    current("report", stored)

    next(stored.rglob("finished.json")).unlink()
    assert "unfinished, and needs fedbucket 0.13.0" in current("statistics", DRAFT, expected=1)

    shutil.move(stored, "elsewhere")
    current("statistics", DRAFT)
    assert len(read_files("runs/study/private")) > len(ledgers)


def test_statistics_that_have_replaced_the_learned_ranges_are_not_repeated(commands):
    released, current = commands
    released("new", "study", "--model", "logistic", "--from", *FILES)
    drafted = DRAFT.read_text()
    released("statistics", DRAFT, "--epsilon", 2)
    assert DRAFT.read_text() != drafted
    ledgers = read_files("runs/study/private")

    replaced = DRAFT.read_text()
    current("statistics", DRAFT, "--epsilon", 2)
    assert DRAFT.read_text() == replaced

    DRAFT.write_text(re.sub(r"range = \[[-0-9.]+,", "range = [-5000,", replaced, count=1))
    assert "already holds these statistics" in current("statistics", DRAFT, "--epsilon", 2, expected=1)
    assert read_files("runs/study/private") == ledgers
    current("statistics", DRAFT, "--by", "route")
    assert len(read_files("runs/study/private")) > len(ledgers)


def test_a_draft_does_not_describe_a_stored_model(commands):
    released, current = commands
    released("new", "study", "--model", "logistic", "--no-privacy", "--rounds", 3, "--from", *FILES)
    delete_lines(TABLE_VERSIONS)
    released("run", DRAFT, "--no-baselines")
    released("predict", "runs/study", "a.csv", "--out", "released.csv")
    model = shutil.copy("runs/study/model.safetensors", "study")  # beside the draft
    predict = ("predict", model, "a.csv", "--out", "current.csv")

    assert "summary.json or federation.json" in current(*predict, expected=1)
    assert "is a draft" in current(*predict, "--settings", DRAFT, expected=1)
    with pytest.raises(SettingsError, match="is a draft"):
        fedbucket.load(model, DRAFT)
    current(*predict, "--settings", "runs/study/summary.json")
    assert Path("current.csv").read_text() == Path("released.csv").read_text()
