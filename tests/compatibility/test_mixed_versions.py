"""A study that the last release has proposed finishes while its parties upgrade. A new study needs this version."""

import json

import pytest

import fedbucket
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.stores import open_store
from tests.compatibility.make_fixtures import RELEASE
from tests.compatibility.mixed_consortium import MixedConsortium, open_versions
from tests.compatibility.table_studies import GLM, SITES, replace_in

pytestmark = pytest.mark.lengthy

NORMALISED_TASK = """
import torch

def model():
    return torch.nn.Sequential(torch.nn.BatchNorm1d(2), torch.nn.Linear(2, 2))

def data(source, split):
    inputs = torch.randn(400, 2, generator=torch.Generator().manual_seed(0))
    return torch.utils.data.TensorDataset(inputs, (inputs[:, 0] > 0).long()) if split == "train" else None
"""


@pytest.fixture(scope="module")
def versions(tmp_path_factory):
    with open_versions(tmp_path_factory.mktemp("versions").resolve()) as runners:
        yield runners


@pytest.fixture(scope="module")
def consortium(versions, tmp_path_factory):
    """Two members have upgraded, unlike the coordinator and the third."""
    released, current = versions
    return MixedConsortium(tmp_path_factory.mktemp("mixed").resolve(), released, released, (current, released, current))


@pytest.mark.parametrize("first", ["parent", "sites"])
def test_a_study_finishes_while_the_parties_upgrade(versions, tmp_path, first):
    released, current = versions
    consortium = MixedConsortium(tmp_path.resolve(), released, released, [released] * 3)
    consortium.draft("odds", *GLM)
    consortium.start("odds", "odds/federation.toml")
    consortium.approve("odds")
    consortium.advance("odds", until="models/000002.safetensors")
    if first == "parent":
        consortium.parent = current
    else:
        consortium.members = dict.fromkeys(SITES, current)
    consortium.advance("odds", until="models/000005.safetensors")
    consortium.parent = current
    consortium.members = dict.fromkeys(SITES, current)
    consortium.advance("odds")

    consortium.assert_complete("odds")
    assert 3.9 < consortium.read_ledger("a")["epsilon_spent"] <= 4


@pytest.mark.parametrize("options", [(), ("--counts",)], ids=["model", "count"])
def test_a_repeated_start_keeps_what_the_release_published(versions, tmp_path, options):
    released, current = versions
    consortium = MixedConsortium(tmp_path.resolve(), released, released, [released] * 3)
    consortium.start("study", "pilot/federation.toml", *options)
    published = {path: path.read_bytes() for path in (tmp_path / "parent").rglob("*") if path.is_file()}
    assert json.loads((tmp_path / "parent/grove/public/study/version.json").read_text())["version"] <= RELEASE

    consortium.parent = current
    consortium.start("study", "pilot/federation.toml", *options)

    assert {path: path.read_bytes() for path in (tmp_path / "parent").rglob("*") if path.is_file()} == published


def test_a_network_keeps_its_method(consortium):
    consortium.released(consortium.root, "new", "net", "--no-privacy", "--rounds", 4)
    for folder in ("net", *(f"{site}/tasks" for site in SITES)):
        (consortium.root / folder).mkdir(exist_ok=True)
        (consortium.root / folder / "task.py").write_text(NORMALISED_TASK)
    consortium.run_study("net", "net/federation.toml", "--task", "net/task.py")
    consortium.assert_complete("net")
    assert read_settings(open_store(consortium.url), "grove.net").train.fedavg_version == 3


def test_the_release_refuses_a_study_of_this_version(versions, tmp_path):
    released, current = versions
    consortium = MixedConsortium(tmp_path.resolve(), released, current, [released] * 3)
    consortium.start("risk", "pilot/federation.toml")  # no member has sent a heartbeat yet

    options = ("--study", "risk", "--yes", "--fingerprint", consortium.fingerprint)
    refusal = released(consortium.root / "a", "approve", "client.toml", *options, expected=1)
    assert fedbucket.__version__ in refusal

    consortium.poll()
    start = ("start", "pilot/federation.toml", "--name", "next", "--parent", consortium.url, "--purpose", "Why?")
    assert f"needs fedbucket {fedbucket.__version__}" in current(consortium.root, *start, expected=1)


def test_private_masked_model_is_the_same_at_every_member(consortium):
    replace_in(consortium.root / "pilot/federation.toml", r"^rounds = \d+", "rounds = 3")
    consortium.run_study("model", "pilot/federation.toml")
    consortium.assert_complete("model")
    model = "models/grove.model/model.safetensors"
    predicted = {
        member(consortium.root / site, "predict", model, "../new.csv") for site, member in consortium.members.items()
    }
    assert len(predicted) == 1
    # new.csv has four rows, in order of dose.
    _header, lowest_dose, _, _, highest_dose = predicted.pop().splitlines()
    assert lowest_dose.split(",")[0] == "well"
    assert highest_dose.split(",")[0] == "ill"
    for site, member in consortium.members.items():
        ledger = json.loads(member(consortium.root / site, "privacy", "ledger", "client.toml", "--json"))
        assert ledger["epsilon_spent"] > 3.9  # the study has the default ε = 4


def test_an_exact_regression_counts_the_rows_of_all_members(consortium):
    consortium.draft("odds", *GLM, "--no-privacy")
    consortium.run_study("odds", "odds/federation.toml")
    consortium.assert_complete("odds")
    estimates = fedbucket.load(consortium.root / "a/models/grove.odds/model.safetensors").estimates
    assert estimates.rows == 1500  # three sites of 500 rows


def test_both_versions_read_the_same_baseline_table(consortium):
    consortium.run_study("baseline", "pilot/federation.toml", "--statistics", "--by", "route")
    consortium.assert_complete("baseline")
    reading = ("statistics", "--parent", consortium.url, "--study", "grove.baseline", "--json")
    parties = set(consortium.members.values())  # one per version
    outputs = [party(consortium.root, *reading) for party in parties]
    first, second = map(json.loads, outputs)
    assert first["columns"] == second["columns"]
