"""Table studies from before the last release (see `table_studies`) open, give the same figures, and keep their cost.

One with a retired method is neither verified nor continued.
"""

import json
from copy import deepcopy
from pathlib import Path

import pytest
from click.testing import CliRunner

from fedbucket.aggregator import rounds
from fedbucket.client.consortium.budgets import plan_spending
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.local.statistics import describe_published
from fedbucket.protocol import keys
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings.retired import find_last_release, list_retired
from fedbucket.protocol.stores import open_store
from fedbucket.ui.cli import main
from tests.compatibility.json_fields import field_names
from tests.compatibility.make_fixtures import unpack_study
from tests.compatibility.table_studies import CONSORTIUMS, COUNTING, RUN, SITES, STUDIES, fedbucket, read_results

pytestmark = pytest.mark.lengthy

FINISHED = [(commit, name) for commit, names in STUDIES.items() for name in names]
PRIVATE = [(commit, name) for commit, name in FINISHED if not name.endswith("-exact")]
UNFINISHED = [
    *(("d0f592f", name) for name in ("additive", "glm", "survival-exact", "statistics", "consortium")),
    ("92789b4a", "consortium"),
    ("987c6d0a", "rescaled"),
    ("0bbc65ba9", "glm"),
    *(("9effcb08d", name) for name in ("glm", "glm-exact", "task-exact", "consortium")),
]


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def open_study(name):
    """Return the unpacked study's bucket and settings."""
    if name in CONSORTIUMS:
        store = open_store(Path("parent").resolve().as_uri())
        return store, read_settings(store, "grove.study")
    (folder,) = Path("run").resolve().rglob("buckets/parent")
    store = open_store(folder.as_uri())
    (study,) = store.folders()
    return store, read_settings(store, study)


def find_ledger_folder(name):
    """Return the folder of the ledger of the site "a"."""
    site = Path("a") if name in CONSORTIUMS else next(Path("run").rglob("private/a"))
    (genesis,) = (path for path in site.resolve().rglob("ledger/*/000000.json") if path.parent.suffix != ".masks")
    return genesis.parent


def read_chain(name):
    folder = find_ledger_folder(name)
    return Ledger(open_store(folder.parent.parent.as_uri()), folder.name).chain()


def read_state(name):
    """Return the JSON output of `status` and, for a study with DP, `privacy ledger`."""
    store, settings = open_study(name)
    is_model_run = name not in CONSORTIUMS and name not in COUNTING
    where = ["run"] if is_model_run else [store.url, "--study", settings.name]
    status = CliRunner().invoke(main, ["status", *where, "--json"], catch_exceptions=False)
    state = {"status": json.loads(status.stdout)}
    assert status.exit_code == 0 or not state["status"]["outcome"]["fitted"]
    if settings.uses_dp:
        client = ["a/client.toml"] if name in CONSORTIUMS else ["study/clients/a.toml", "--run", "run"]
        state["ledger"] = json.loads(fedbucket("privacy", "ledger", *client, "--json"))
    return state


def read_stored_results(name):
    """Return the figures of a finished study, without running it again."""
    if name in COUNTING:
        store, settings = open_study(name)
        return json.loads(json.dumps(describe_published(store, settings.name, Path("page")).content))
    if name.startswith("validation"):
        return read_state(name)["status"]
    return read_results(name)


def stored_objects():
    """Return the content of every object in the parent's bucket and in the clients' private state."""
    files = [path for path in Path().rglob("*") if "parent" in path.parts or "private" in path.parts]
    assert files
    return {path: path.read_bytes() for path in files if path.suffix in (".json", ".safetensors")}


def assert_refused(*words):
    result = CliRunner().invoke(main, words, catch_exceptions=False)
    assert result.exit_code == 1, result.output
    return result.output


def assert_contains(current, earlier, path=""):
    """Assert that every value of `earlier` is in `current`, which may have more fields."""
    if isinstance(earlier, dict):
        for key, value in earlier.items():
            assert_contains(current[key], value, f"{path}.{key}")
    elif isinstance(earlier, list):
        for index, (item, earlier_item) in enumerate(zip(current, earlier, strict=True)):
            assert_contains(item, earlier_item, f"{path}[{index}]")
    elif isinstance(earlier, float):
        assert current == pytest.approx(earlier, rel=1e-6), path
    else:
        assert current == earlier, path


def without_corrected_figures(statistics):
    """Keep only a statistics study's counts.

    The means, quantiles and errors have been corrected since the earlier version, so they cannot be compared.
    """
    columns = {name: {"counts": column["counts"]} for name, column in statistics["columns"].items()}
    lines = []
    for line in statistics["baseline"]["lines"]:
        reduced = {key: line[key] for key in ("column", "statistic", "level")}
        if line["level"]:
            # This line counts one level of a category. A negative noisy count is now reported as 0.
            reduced["cells"] = [{"value": max(cell["value"], 0.0)} for cell in line["cells"]]
        lines.append(reduced)
    return statistics | {"columns": columns, "baseline": statistics["baseline"] | {"lines": lines}}


def without_corrected_intervals(results):
    """Keep only a validation's row counts and point estimates.

    With few events, the earlier version's intervals were wrong, and so were the summaries based on them.
    """
    if not results.get("validation"):
        return results

    def select(part):
        metrics = {name: {"value": entry["value"]} for name, entry in part["metrics"].items()}
        is_private = bool(part["rows"]["error"])  # only a noisy count has a margin of error
        if is_private:  # a small number of events is now estimated from different noisy counts
            metrics.pop("observed_over_expected", None)
        return {"rows": part["rows"], "metrics": metrics}

    validation = results["validation"]
    parts = {}
    for kind in ("sites", "groups"):
        parts[kind] = {name: select(part) for name, part in validation[kind].items()}
    return results | {"validation": {"overall": select(validation["overall"]), **parts}}


def without_adjusted_counts(earlier, current):
    """Return `earlier` without the counts of a private baseline table, after asserting that `current` is close to them.

    The counts cannot match exactly, because the current version adjusts noisy counts so that they add up.
    """
    if not earlier.get("baseline"):
        return earlier
    is_private = bool(earlier["error"])
    if not is_private:
        return earlier
    earlier = deepcopy(earlier)
    for field in ("baseline", "baseline_by_site"):
        if not earlier.get(field):
            continue
        for line, adjusted in zip(earlier[field]["lines"], current[field]["lines"], strict=True):
            if line["statistic"] in ("count", "missing") and "cells" in line:
                earlier_counts = [cell["value"] for cell in line.pop("cells")]
                adjusted_counts = [cell["value"] for cell in adjusted["cells"]]
                assert adjusted_counts == pytest.approx(earlier_counts, abs=3 * earlier["error"])
    return earlier


def without_extended_intervals(earlier, current):
    """Return `earlier` without the intervals of its private means, after asserting that the current ones contain them.

    The current version extends such an interval towards a long tail, and calls a mean of clipped values so.
    """
    if not earlier.get("baseline") or not earlier["error"]:
        return earlier
    earlier = deepcopy(earlier)
    for field in ("baseline", "baseline_by_site"):
        if not earlier.get(field):
            continue
        for line, current_line in zip(earlier[field]["lines"], current[field]["lines"], strict=True):
            if line["statistic"] != "mean":
                continue
            assert current_line["statistic"] in ("mean", "clipped mean")
            line["statistic"] = current_line["statistic"]
            for cell, extended in zip(line.get("cells", ()), current_line["cells"], strict=False):
                if "low" in cell:
                    assert_at_most(extended["low"], cell.pop("low"))
                    assert_at_most(cell.pop("high"), extended["high"])
                    assert_at_most(cell.pop("noise"), extended["noise"])
    return earlier


def with_sorted_lines(results):
    """Sort a baseline table by column. A run listed the columns as its draft did, whose order is not published."""
    if not results.get("baseline"):
        return results
    lines = sorted(results["baseline"]["lines"], key=lambda line: line["column"])
    return results | {"baseline": results["baseline"] | {"lines": lines}}


def assert_at_most(smaller, larger):
    assert smaller <= larger or smaller == pytest.approx(larger, rel=1e-6)


def assert_same_state(current, earlier):
    assert current["status"]["finished"] == earlier["status"]["finished"]
    if "ledger" in earlier:
        assert current["ledger"]["epsilon_spent"] == pytest.approx(earlier["ledger"]["epsilon_spent"], rel=1e-3)


@pytest.mark.parametrize(("commit", "name"), FINISHED)
def test_a_finished_study_opens_with_the_same_figures(commit, name):
    if name == "encoder":
        pytest.importorskip("transformers")
    earlier = unpack_study(f"{commit}/{name}-finished")
    before = stored_objects()
    assert earlier["status"]["finished"]
    state = read_state(name)
    assert_same_state(state, earlier)
    earlier_state = {key: earlier[key] for key in state}
    lost_fields = field_names(earlier_state) - field_names(state)
    assert lost_fields == set()
    is_corrected = (commit, name) == ("d0f592f", "statistics")
    if is_corrected:
        expected = without_corrected_figures(earlier["results"])
    else:
        expected = earlier["results"]
    results = read_stored_results(name)
    results, expected = map(with_sorted_lines, (results, expected))
    expected = without_corrected_intervals(expected)
    expected = without_adjusted_counts(expected, results)
    expected = without_extended_intervals(expected, results)
    assert_contains(results, expected)
    store, settings = open_study(name)
    assert json.loads(fedbucket("report", store.url, "--study", settings.name, "--json"))["summary"]
    fedbucket("export", store.url, "--study", settings.name, "--to", "docx", "--out", "exported.docx")
    assert before.items() <= stored_objects().items()  # no object was changed or removed


@pytest.mark.parametrize(("commit", "name"), FINISHED)
def test_a_finished_study_verifies_unless_it_is_retired(commit, name):
    unpack_study(f"{commit}/{name}-finished")
    store, settings = open_study(name)
    verify = ("verify", store.url, "--study", settings.name)
    if list_retired(settings):
        assert f"fedbucket {find_last_release(list_retired(settings))}" in assert_refused(*verify)
    else:
        assert ", 0 bad" in fedbucket(*verify)


@pytest.mark.parametrize(("commit", "name"), PRIVATE)
def test_the_plan_costs_what_the_study_was_charged(commit, name):
    """`privacy restore` charges this plan."""
    unpack_study(f"{commit}/{name}-finished")
    _, settings = open_study(name)
    charges = [charge for charge in read_chain(name).charges.values() if charge.federation == settings.name]
    planned = plan_spending("a", settings, read_chain(name))
    assert [(spending.round, spending.held_out) for spending in planned] == [
        (charge.round, charge.held_out) for charge in charges
    ]
    for spending, charge in zip(planned, charges, strict=True):
        (planned_event,), (charged_event,) = spending.events, charge.events
        assert planned_event.noise_multiplier == pytest.approx(charged_event.noise_multiplier, rel=1e-9)


@pytest.mark.parametrize("commit", ["d0f592f", "92789b4a", "26c7432b"])
def test_lost_charges_are_restored(commit):
    earlier = unpack_study(f"{commit}/consortium-finished")["ledger"]
    _, *later_entries = sorted(find_ledger_folder("consortium").glob("*.json"))
    for entry in later_entries:  # the backup is older than the study
        entry.unlink()

    fedbucket("privacy", "restore", "a/client.toml", "--yes")

    restored = read_state("consortium")["ledger"]
    restored_rounds = sorted(charge["round"] for charge in restored["charges"])
    assert restored_rounds == [charge["round"] for charge in earlier["charges"]]
    assert restored["epsilon_spent"] >= 0.999 * earlier["epsilon_spent"]


def list_round_objects():
    """Return the stored objects without the heartbeats, and without a member's notes and copies."""
    objects = stored_objects()
    kept = ("ledger", "releases", "updates", "rounds", "models", "inbox")
    return {
        path: content
        for path, content in objects.items()
        if set(kept) & set(path.parts) and "_heartbeats" not in path.parts
    }


@pytest.mark.parametrize(("commit", "name"), UNFINISHED)
def test_an_unfinished_retired_study_is_refused_and_can_be_stopped(commit, name):
    earlier = unpack_study(f"{commit}/{name}-unfinished")
    store, settings = open_study(name)
    state = read_state(name)
    assert_same_state(state, earlier)
    finisher = "fedbucket 0.13.0" if commit == "9effcb08d" else "fedbucket 0.12.0"
    assert finisher in state["status"]["retired"]
    before = list_round_objects()

    assert "retired method" in assert_refused("parent", "run", store.url, "--once")
    if name in CONSORTIUMS:
        for site in SITES:
            CliRunner().invoke(main, ["client", "run", f"{site}/client.toml", "--once"], catch_exceptions=False)
    elif name not in COUNTING:
        assert finisher in assert_refused(*RUN)
    assert list_round_objects() == before

    fedbucket("stop", store.url, "--study", settings.name, "--yes")
    rounds.sweep(rounds.Parent(store, open_store, time_limit=0), "timer")  # it raises no more alerts
    stopped = read_state(name)
    assert stopped["status"]["finished"] == "stopped"
    assert stopped.get("ledger", {}).get("charges") == state.get("ledger", {}).get("charges")
    fedbucket("report", store.url, "--study", settings.name, "--json")
    if name in CONSORTIUMS:
        fedbucket("client", "run", "a/client.toml", "--once")
    fedbucket("prune", "--parent", store.url, "--study", settings.name, "--delete", "--yes")


def test_a_member_can_withdraw_from_a_retired_study():
    unpack_study("92789b4a/consortium-unfinished")
    store, settings = open_study("consortium")
    fedbucket("withdraw", "a/client.toml", "--study", "study", "--yes")
    fedbucket("client", "run", "a/client.toml", "--once")
    assert store.read(str(keys.Departure(settings.name, "a")))


@pytest.mark.parametrize("command", ["evaluate", "personalize"])
def test_rows_are_not_split_again_for_a_retired_study(command):
    unpack_study("92789b4a/consortium-finished")
    assert "fedbucket 0.12.0" in assert_refused("client", command, "a/client.toml", "--study", "study")


@pytest.mark.parametrize("command", [("evaluate",), ("personalize", "--out", "own.safetensors")])
def test_a_finished_study_of_a_second_version_is_still_used_on_own_rows(command):
    unpack_study("9effcb08d/consortium-finished")
    assert list_retired(open_study("consortium")[1])
    assert "AUC" in fedbucket("client", *command, "a/client.toml", "--study", "study")
