"""The last release lacks today's scaling: its parties stop, nothing is lost, and its studies keep their tensors."""

import json

import pytest

from fedbucket.protocol.added_scaling import list_added_layers
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.weights import layout
from tests.compatibility.mixed_consortium import open_versions

pytestmark = pytest.mark.lengthy

TASK = """
import torch
from torch import nn

def model():
    return nn.Sequential({first}nn.Linear(3, 2))

def data(source, split):
    inputs = torch.randn(300, 3, generator=torch.Generator().manual_seed(0))
    return torch.utils.data.TensorDataset(inputs, (inputs[:, 0] > 0).long()) if split == "train" else None
"""
DRAFT = "study/federation.toml"
TASK_OPTION = ("--task", "study/task.py")


@pytest.fixture(scope="module")
def versions(tmp_path_factory):
    with open_versions(tmp_path_factory.mktemp("versions").resolve()) as runners:
        yield runners


def draft(released, root, first=""):
    released(root, "new", "study", "--epsilon", 4, "--protect", "example", "--rounds", 20)
    (root / "study/task.py").write_text(TASK.format(first=first))
    return (root / "parent").as_uri()


def read_first_model(root):
    (file,) = (root / "parent").rglob("*0.safetensors")
    return file.read_bytes()


@pytest.mark.parametrize("first", ["", "nn.BatchNorm1d(3), "])
def test_a_repeated_start_keeps_the_stored_model(versions, tmp_path, first):
    released, current = versions
    url = draft(released, tmp_path, first)
    released(tmp_path, "start", DRAFT, "--parent", url, *TASK_OPTION)
    stored = read_first_model(tmp_path)
    current(tmp_path, "start", DRAFT, "--parent", url, *TASK_OPTION)
    assert read_first_model(tmp_path) == stored

    (tmp_path / "study/task.py").write_text(TASK.format(first=f"{first}nn.Linear(3, 3), "))
    assert "different initial model" in current(tmp_path, "start", DRAFT, "--parent", url, *TASK_OPTION, expected=1)


def prepare_clients(run, root, url):
    """Give the draft's sites their own state and the parent bucket, and return their files."""
    digest = sha256(run(root, "settings", DRAFT).encode())
    files = sorted((root / "study/clients").glob("*.toml"))
    for file in files:
        state = f'state = "{(root / file.stem).as_uri()}"\ntrial = true\n'
        file.write_text(f'{state}{file.read_text()}parent = "{url}"\nsettings_sha256 = "{digest}"\n')
        run(root, "privacy", "open", file)
    return files


def read_spent(run, root, file):
    return json.loads(run(root, "privacy", "ledger", file, "--json"))["epsilon_spent"]


def test_a_site_of_the_release_stops_before_a_charge(versions, tmp_path):
    released, current = versions
    url = draft(released, tmp_path)
    first, *_ = prepare_clients(released, tmp_path, url)
    current(tmp_path, "start", DRAFT, "--parent", url, *TASK_OPTION)
    assert list_added_layers(layout.load(read_first_model(tmp_path)))
    assert "the scales in the global model" in released(tmp_path, "client", "run", first, "--once", expected=1)
    assert read_spent(released, tmp_path, first) == 0


def test_an_aggregator_of_the_release_stops_and_the_paid_round_counts_after_its_upgrade(versions, tmp_path):
    released, current = versions
    url = draft(released, tmp_path)
    files = prepare_clients(current, tmp_path, url)
    current(tmp_path, "start", DRAFT, "--parent", url, *TASK_OPTION)

    def answer():
        for file in files:
            current(tmp_path, "client", "run", file, "--once")
        return read_spent(current, tmp_path, files[0])

    spent = answer()
    assert "the scales in the global model" in released(tmp_path, "parent", "run", url, "--once", expected=1)
    current(tmp_path, "parent", "run", url, "--once")
    assert answer() == spent
    current(tmp_path, "parent", "run", url, "--once")
    assert "1 round, 0 bad" in current(tmp_path, "verify", url)
