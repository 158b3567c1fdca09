"""Codes such as 250 and 250.0, and dates such as 20240304.0, through the commands of a consortium and a local run."""

import json

import pytest

from fedbucket.local.emulators.placement import Placement
from fedbucket.local.emulators.preparation import prepare_run
from fedbucket.local.emulators.run_folder import EmulatedRun
from fedbucket.protocol import keys
from fedbucket.protocol.errors import SettingsError
from fedbucket.reports.runs.folder import read_folder
from fedbucket.tables.rows import parsing
from tests.support.studies.parties import Parties

pytestmark = pytest.mark.lengthy

SITES = ("north", "south")
CODEBOOK = "name,type,levels\ncode,category,{levels}\nday,date,\ndied,category,0; 1\n"
CODES = ["250", "250", "250.0", "401"] * 50
ROWS = "code,day,died\n" + "".join(f"{code},20240304.0,{row % 3 % 2}\n" for row, code in enumerate(CODES))


def form_consortium(root, levels="250; 250.0; 401", options=""):
    """Return the parties, and what `new` has printed."""
    parties = Parties(root)
    (root / "parent/codebook.csv").write_text(CODEBOOK.format(levels=levels))
    drafted = parties.run("parent", f"new first --dictionary codebook.csv --target died {options}")
    parties.parent("invite first/federation.toml --name cardio --yes")
    for more, site in enumerate(SITES):
        (root / site).mkdir()
        (root / site / "rows.csv").write_text(ROWS + "401,20240305.0,1\n" * more)
    parties.admit(*SITES)
    return parties, drafted


def start(parties, options=""):
    parties.parent(f"start first/federation.toml --purpose Test --yes {options}")
    parties.poll(*SITES)
    return parties.approve("first", *SITES)


def finish(parties):
    for _ in range(40):
        parties.poll(*SITES)
        if any(parties.store.list(str(keys.Finished("cardio.first")))):
            return
    raise AssertionError("the study did not finish")


@pytest.fixture
def readings(monkeypatch):
    """For each block that is parsed, whether its dates were read, and how many distinct codes it has."""
    seen = set()
    parse_raw = parsing.parse_raw

    def record(columns, raw, declared):
        block = parse_raw(columns, raw, declared)
        seen.add((bool((block["day"].values > 0).all()), len(set(block["code"].values.tolist()))))
        return block

    monkeypatch.setattr(parsing, "parse_raw", record)
    return seen


def test_start_refuses_twin_levels_under_privacy(tmp_path):
    parties, drafted = form_consortium(tmp_path)
    assert "'250' and '250.0'" in drafted
    output = parties.parent("start first/federation.toml --purpose Test --yes", status=1)
    _, _, refusal = output.partition("Error:")
    assert "'c250.0'" in refusal
    assert "Differential privacy" in refusal
    assert "warning" not in refusal
    assert not any(parties.store.list(str(keys.Settings("cardio.first"))))


def draft_local_study(root):
    parties = Parties(root)
    (root / "parent/codebook.csv").write_text(CODEBOOK.format(levels="250; 250.0; 401"))
    parties.run("parent", "new first --dictionary codebook.csv --target died --model glm")
    return parties


@pytest.mark.parametrize("options", ["", "--simulate"])
def test_a_private_run_refuses_twin_levels(tmp_path, options):
    parties = draft_local_study(tmp_path)
    assert "Differential privacy" in parties.run("parent", f"run first/federation.toml --out run {options}", status=1)
    assert not (tmp_path / "parent/run").exists()


def test_a_private_emulation_refuses_twin_levels(tmp_path):
    draft_local_study(tmp_path)
    placement = Placement(read_folder(tmp_path / "parent/first/federation.toml"), "gcp", clouds=("gcp",))
    with pytest.raises(SettingsError, match="Differential privacy"):
        prepare_run(placement, EmulatedRun(tmp_path / "run"), None, print)


@pytest.mark.slow
def test_a_run_that_has_begun_with_twin_levels_is_not_refused(tmp_path, monkeypatch):
    parties = draft_local_study(tmp_path)
    with monkeypatch.context() as earlier_version:
        earlier_version.setattr("fedbucket.local.run.require_distinct_levels", lambda *_: None)
        parties.run("parent", "run first/federation.toml --out run")
    models = {path: path.read_bytes() for path in (tmp_path / "parent/run").rglob("*.safetensors")}
    output = parties.run("parent", "run first/federation.toml --out run")
    assert "Error" not in output
    assert models
    assert {path: path.read_bytes() for path in models} == models


def test_a_site_does_not_rely_on_that_refusal(tmp_path, monkeypatch, readings):
    monkeypatch.setattr("fedbucket.studies.propose.start.require_distinct_levels", lambda *_: None)
    parties, _ = form_consortium(tmp_path)
    assert "which are read as one level" in start(parties, "--statistics")
    finish(parties)
    assert readings == {(True, 2)}


def test_an_exact_study_keeps_listed_twins_apart(tmp_path, readings):
    parties, drafted = form_consortium(tmp_path, options="--model glm --no-privacy")
    assert "'250' and '250.0'" in drafted
    readings.clear()  # of the draft's made-up rows
    assert "'250' and '250.0' here, which are read as two" in start(parties, "--statistics")
    finish(parties)
    assert readings == {(True, 3)}


@pytest.mark.parametrize("is_earlier", [False, True])
def test_an_approval_of_either_reading_reads_twins_alike(tmp_path, readings, is_earlier):
    parties, _ = form_consortium(tmp_path, "250; 401")
    start(parties, "--statistics")
    if is_earlier:
        for site in SITES:
            (mark,) = (tmp_path / site).rglob("approvals/first/reading.json")
            mark.write_text('{"version": 2}')  # as 0.12.0 writes it
    readings.clear()
    report = json.loads(parties.run("north", "check client.toml --json"))
    finish(parties)
    assert report["columns"]["day"]["unreadable"] == 0
    assert readings == {(True, 2)}


PADDED_LEVELS = "250.1; 250.10; 401"
PADDED_ROWS = ROWS.replace("250.0,", "250.10,").replace("250,", "250.1,").replace("20240304.0", "20240304.00")


def test_a_private_study_keeps_padded_codes_apart_only_with_the_members_dictionaries(tmp_path, readings):
    parties, _ = form_consortium(tmp_path, PADDED_LEVELS)
    parties.run("parent", "run first/federation.toml --simulate --no-baselines")
    for more, site in enumerate(SITES):
        (tmp_path / site / "rows.csv").write_text(PADDED_ROWS + "401,20240305.00,1\n" * more)
        (tmp_path / site / "codebook.csv").write_text(CODEBOOK.format(levels=PADDED_LEVELS))
    parties.join("north", "--dictionary codebook.csv --yes")
    parties.poll(*SITES)
    refusal = " ".join(parties.parent("start first/federation.toml --purpose Test --yes", status=1).split())
    assert "'250.1' and '250.10', which south would read as one level" in refusal

    parties.join("south", "--dictionary codebook.csv --yes")
    parties.poll(*SITES)
    assert "read as one" not in start(parties, "--statistics")
    (tmp_path / "south/codebook.csv").write_text(CODEBOOK.format(levels="250.1; 401"))
    parties.join("south", "--dictionary codebook.csv --yes")  # the approval has fixed the reading
    readings.clear()
    finish(parties)
    assert readings == {(True, 3)}


def test_new_declares_padded_codes_for_its_own_sites(tmp_path, request):
    parties = Parties(tmp_path)
    for site, day in {"a": "2024-03-04", "b": "2024-05-06"}.items():
        (tmp_path / f"parent/{site}.csv").write_text(PADDED_ROWS.replace("401", "V45").replace("20240304.00", day))
    parties.run("parent", "new first --from a.csv --from b.csv --target died --input code --input day")
    client = tmp_path / "parent/first/clients/b.toml"
    declared = client.read_text()
    client.write_text(declared.replace("exact_codes = true", ""))
    for command in ("run", "statistics"):
        refusal = " ".join(parties.run("parent", f"{command} first/federation.toml", status=1).split())
        assert "which b would read as one level: if they differ, declare `exact_codes = true`" in refusal

    client.write_text(declared)
    readings = request.getfixturevalue("readings")
    parties.run("parent", "run first/federation.toml --simulate --no-baselines")
    assert {codes for _, codes in readings} == {3}


def test_new_names_twins_in_a_file(tmp_path):
    parties = Parties(tmp_path)
    (tmp_path / "parent/a.csv").write_text(ROWS.replace("401", "V45"))
    (tmp_path / "parent/b.csv").write_text(ROWS.replace("401", "V46"))
    assert "'250' and '250.0' in a.csv" in parties.run("parent", "new first --from a.csv --from b.csv --target died")
