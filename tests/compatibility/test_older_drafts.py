"""A draft that was written by hand for the last release now gets other methods. What it has stored is not affected."""

import json
import re
import shutil
from pathlib import Path

import pytest

import fedbucket
from fedbucket.protocol.errors import SettingsError
from tests.compatibility.mixed_consortium import MixedConsortium, open_versions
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


def test_the_release_refuses_a_new_draft(commands):
    released, current = commands
    current("new", "study", "--from", *FILES)
    assert "format: no such field" in released("settings", DRAFT, expected=1)


@pytest.mark.parametrize("options", [(), ("--no-privacy",), ("--from", *FILES), (*GLM, "--from", *FILES)])
def test_new_writes_no_method_and_no_rate_that_means_automatic(commands, options):
    _, current = commands
    current("new", "study", *options)
    names = "|".join((*TABLE_VERSIONS, *FEDAVG_VERSIONS, "tuning_version", "prior", "site_penalty"))
    assert re.findall(rf"(?m)^(?:{names}) = .*|= 0\.0025|= 0\.015", DRAFT.read_text()) == []


def test_a_run_resumes_with_its_stored_methods_and_pins(commands):
    released, current = commands
    released("new", "study", "--rounds", 3)
    delete_lines(FEDAVG_VERSIONS)
    Path("study/local.toml").write_text("baselines = false\n")
    summary = json.loads(released("run", DRAFT, "--json"))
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
    delete_lines(["prior"])
    start = ("start", DRAFT, "--parent", Path("parent").resolve().as_uri(), "--task", "table", "--yes")
    released(*start)
    published = read_files("parent")
    current(*start)
    assert read_files("parent") == published

    add_line(DRAFT, "[table.glm]", 'prior = "cauchy"')
    assert 'table.glm.prior: "cauchy" here' in current(*start, expected=1)


def test_a_repeated_proposal_keeps_the_stored_version_of_an_exact_fit(versions, tmp_path):
    released, current = versions
    consortium = MixedConsortium(tmp_path.resolve(), released, released, [released] * 3)
    consortium.draft("odds", *GLM, "--no-privacy", "--no-site-effects")
    consortium.start("odds", "odds/federation.toml")
    published = read_files(tmp_path / "parent")
    consortium.parent = current
    consortium.start("odds", "odds/federation.toml")
    assert read_files(tmp_path / "parent") == published

    consortium.start("again", "--from", "odds")
    files = [tmp_path / f"parent/grove/public/{name}/federation.json" for name in ("odds", "again")]
    assert [json.loads(file.read_text())["table"]["glm"]["version"] for file in files] == [2, 4]


def test_a_private_regression_of_the_release_starts_with_its_own_rounds(versions, tmp_path):
    released, current = versions
    consortium = MixedConsortium(tmp_path.resolve(), released, released, [released] * 3)
    consortium.draft("odds", *GLM)
    consortium.parent = current
    consortium.start("odds", "odds/federation.toml")
    published = json.loads((tmp_path / "parent/grove/public/odds/federation.json").read_text())
    assert published["table"]["glm"]["version"] == 2


@pytest.mark.parametrize("omitted", [(), ("holdout",)], ids=["from new", "by hand"])
def test_repeated_statistics_open_the_stored_result(commands, omitted):
    released, current = commands
    released("new", "study", "--from", *FILES)
    delete_lines(("learned", *omitted))
    first = json.loads(released("statistics", DRAFT, "--json"))
    ledgers = read_files("runs/study/private")
    assert json.loads(current("statistics", DRAFT, "--json"))["columns"] == first["columns"]
    assert read_files("runs/study/private") == ledgers


def test_repeated_statistics_of_a_retired_method_charge_nothing(commands):
    released, current = commands
    released("new", "study", "--from", *FILES)
    delete_lines(("learned", *TABLE_VERSIONS))
    released("statistics", DRAFT)
    ledgers = read_files("runs/study/private")

    refusal = current("statistics", DRAFT, expected=1)
    assert read_files("runs/study/private") == ledgers
    (stored,) = Path("runs/study").glob("study-counts-*")
    assert f"`fedbucket report {stored.resolve()}`" in refusal
    current("report", stored)

    next(stored.rglob("finished.json")).unlink()
    assert "unfinished, and needs fedbucket 0.12.0" in current("statistics", DRAFT, expected=1)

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
