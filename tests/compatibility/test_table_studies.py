"""Table studies that earlier versions wrote (see `table_studies`) open, verify, resume and give the same figures."""

import json
from copy import deepcopy
from pathlib import Path

import pytest

from tests.compatibility.json_fields import field_names
from tests.compatibility.make_fixtures import open_fixture
from tests.compatibility.table_studies import HERE, STUDIES, finish, read_results, read_state, relocate_members

pytestmark = pytest.mark.parametrize(
    ("commit", "name"),
    [
        pytest.param(commit, name, marks=pytest.mark.lengthy if name == "encoder" else ())
        for commit, names in STUDIES.items()
        for name in names
    ],
)


@pytest.fixture
def unpack(commit, name, tmp_path, monkeypatch):
    """Return a function that unpacks the study into the working directory and returns the earlier version's output."""
    monkeypatch.chdir(tmp_path)
    if name == "encoder":
        pytest.importorskip("transformers")

    def unpack(state):
        with open_fixture(f"{commit}/{name}-{state}") as content:
            content.extractall()
        for path in [*Path().glob("*/private"), *Path().glob("*/private/**/*")]:
            path.chmod(0o700 if path.is_dir() else 0o600)
        relocate_members(HERE, Path.cwd().as_uri())  # HERE is the archive's placeholder for the working directory
        return json.loads(Path("printed.json").read_text())

    return unpack


def stored_objects():
    """Return the content of every object in the parent's bucket and in the clients' private state."""
    files = [path for path in Path().rglob("*") if "parent" in path.parts or "private" in path.parts]
    assert files
    return {path: path.read_bytes() for path in files if path.suffix in (".json", ".safetensors")}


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

    The current version extends such an interval towards a long tail.
    """
    if not earlier.get("baseline") or not earlier["error"]:
        return earlier
    earlier = deepcopy(earlier)
    for field in ("baseline", "baseline_by_site"):
        if not earlier.get(field):
            continue
        for line, current_line in zip(earlier[field]["lines"], current[field]["lines"], strict=True):
            if line["statistic"] != "mean" or "cells" not in line:
                continue
            for cell, extended in zip(line["cells"], current_line["cells"], strict=True):
                if "low" in cell:
                    assert_at_most(extended["low"], cell.pop("low"))
                    assert_at_most(cell.pop("high"), extended["high"])
                    assert_at_most(cell.pop("noise"), extended["noise"])
    return earlier


def assert_at_most(smaller, larger):
    assert smaller <= larger or smaller == pytest.approx(larger, rel=1e-6)


def assert_same_state(current, earlier):
    assert current["status"]["finished"] == earlier["status"]["finished"]
    if "ledger" in earlier:
        assert current["ledger"]["epsilon_spent"] == pytest.approx(earlier["ledger"]["epsilon_spent"], rel=1e-3)


@pytest.mark.lengthy
def test_a_finished_study_verifies_and_gives_the_same_figures(commit, name, unpack):
    earlier = unpack("finished")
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
    results = read_results(name)
    expected = without_corrected_intervals(expected)
    expected = without_adjusted_counts(expected, results)
    expected = without_extended_intervals(expected, results)
    assert_contains(results, expected)
    assert before.items() <= stored_objects().items()  # no object was changed or removed


@pytest.mark.lengthy
def test_unfinished_study_resumes_to_the_same_result(commit, name, unpack):
    earlier = unpack("unfinished")
    before = stored_objects()
    assert earlier["status"]["finished"] is None
    assert_same_state(read_state(name), earlier)
    finish(name)
    # A client may delete its checkpoints when the study ends.
    lasting = {path: content for path, content in before.items() if "/checkpoints/" not in str(path)}
    assert lasting.items() <= stored_objects().items()

    with open_fixture(f"{commit}/{name}-finished") as content:
        finished = json.loads(content.read("printed.json"))
    state = read_state(name)
    results = read_results(name)
    assert_same_state(state, finished)
    assert results.keys() == finished["results"].keys()
    if name.endswith("-exact"):  # a study without DP, whose results do not depend on newly drawn noise
        assert_contains(results, without_corrected_intervals(finished["results"]))
    else:
        charged_rounds = [charge["round"] for charge in state["ledger"]["charges"]]
        assert charged_rounds == [charge["round"] for charge in finished["ledger"]["charges"]]
