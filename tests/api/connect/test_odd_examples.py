"""One odd example does not stop a private site, wherever it lies."""

import numpy as np
import pytest
import torch
from torch import nn

import fedbucket
from fedbucket.client.privacy.secret_slots import count_slots, random_slots
from fedbucket.networks.pytorch.checks.site_checks import check_site
from fedbucket.networks.pytorch.privacy.correct_count import count_correct
from fedbucket.networks.pytorch.site_round import LocalTraining
from fedbucket.networks.pytorch.user_task.task import task_of
from fedbucket.protocol.errors import TaskError, UnsupportedModel
from tests.support.federations.connected import Federation, poll
from tests.support.federations.one_site import PrivateSite

pytestmark = pytest.mark.lengthy

GENERATOR = torch.Generator().manual_seed(0)
IMAGES = [(torch.rand(3, 4, 4, generator=GENERATOR), number % 3) for number in range(20)]
UNREADABLE = object()
ODD = {
    "grey": (torch.rand(1, 4, 4), 1),
    "larger": (torch.rand(3, 5, 5), 1),
    "double": (torch.rand(3, 4, 4).double(), 1),
    "float label": (torch.rand(3, 4, 4), 1.0),
    "two labels": (torch.rand(3, 4, 4), torch.tensor([1, 2])),
    "text label": (torch.rand(3, 4, 4), "unknown"),
    "no image": (None, 1),
    "no pair": (torch.rand(3, 4, 4), 1, 2),
    "unreadable": UNREADABLE,
}


class Files(torch.utils.data.Dataset):
    def __init__(self, examples):
        self.examples = examples

    def __len__(self):
        return len(self.examples)

    def __getitem__(self, index):
        if self.examples[index] is UNREADABLE:
            raise OSError("truncated image")
        return self.examples[index]


def build():
    torch.manual_seed(0)
    return nn.Sequential(nn.Conv2d(3, 2, 3), nn.Flatten(), nn.Linear(8, 3))


def as_task(examples):
    return task_of({"model": build, "data": lambda _, split: Files(examples) if split == "train" else None}, "")


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    return PrivateSite(tmp_path_factory.mktemp("site"), build, 21)


@pytest.mark.parametrize("odd", ODD)
def test_a_script_counts_an_odd_first_example_as_zero(site, odd, caplog):
    site.restart()
    with_odd = site.update(Files([ODD[odd], *IMAGES]))
    assert "1 of 21 examples count as 0" in caplog.text
    np.testing.assert_allclose(with_odd, site.update(Files(IMAGES)), atol=1e-5)
    assert np.linalg.norm(with_odd) > 1


@pytest.mark.parametrize("odd", ["grey", "text label", "unreadable"])
def test_a_task_counts_an_odd_first_example_as_zero(site, odd, tmp_path):
    task = as_task([ODD[odd], *IMAGES])
    client = site.assignment.client.model_copy(update={"data": ""})
    uniforms = np.random.default_rng(0).random
    training = LocalTraining(client, tmp_path, uniforms, uniforms, load=lambda *_: task, logs_data_warnings=True)
    np.testing.assert_allclose(site.flatten(training(site.assignment)), site.update(Files(IMAGES)), atol=1e-5)
    notes = check_site(task, "", task.data("", "train"), site.assignment.settings, client).notes
    assert any("1 of 21 rows that were tried count as 0" in note for note in notes)


def test_one_good_example_after_many_odd_ones_suffices(site):
    site.restart()
    np.testing.assert_allclose(site.update([ODD["grey"]] * 20 + IMAGES[:1]), site.update(IMAGES[:1]), atol=1e-5)


@pytest.mark.parametrize("examples", [[], [ODD["grey"]] * 3, [UNREADABLE] * 3], ids=["empty", "grey", "unreadable"])
def test_a_site_refuses_if_no_example_fits(site, examples):
    site.restart()
    with pytest.raises(TaskError):
        site.update(Files(examples))


class Forgetful(nn.Linear):
    """Keeps state from one example to the next, and fails on other widths with an error that names no shape."""

    calls = 0

    def forward(self, inputs):
        if inputs.shape[1] != self.in_features:
            raise IndexError("no")
        Forgetful.calls += 1
        return super().forward(inputs) * Forgetful.calls


@pytest.mark.parametrize("position", [0, 5])
def test_an_odd_example_hides_no_fault_of_the_model(tmp_path, position):
    examples = [(torch.rand(2), 1)] * 5
    examples.insert(position, (torch.rand(3), 1))
    with pytest.raises(UnsupportedModel):
        PrivateSite(tmp_path, Forgetful(2, 3), 6).update(examples)


@pytest.mark.parametrize("odd", ["grey", "unreadable"])
def test_scoring_rounds_accept_odd_first_examples(tmp_path, odd):
    options = {"rounds": 7, "self_tuning": True, "private_score": True}
    fedbucket.new_from_model(tmp_path / "loop", build, {"north": 21}, **options)
    federation = Federation(tmp_path)
    examples = Files([ODD[odd], *IMAGES])
    client = federation.connect()
    for _ in range(7):
        assert poll(client).train(build, examples, held_out=examples)
        federation.sweep()
    assert federation.count_charges() == 7


@pytest.mark.parametrize("odd", ["grey", "two labels", "unreadable"])
def test_a_noised_accuracy_counts_an_odd_example_as_wrong(odd):
    def count(examples):
        slots = random_slots(len(examples), count_slots(21), np.random.default_rng(0).random)
        return count_correct(as_task(examples), build(), Files(examples), "cpu", slots)

    assert count([ODD[odd], *IMAGES]) == count(IMAGES) > 0


@pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")
def test_a_rehearsal_accepts_an_odd_first_example():
    sites = {"north": [ODD["grey"], *IMAGES], "south": IMAGES}
    run = fedbucket.simulate(build, sites, test=IMAGES, rounds=2, quiet=True)
    assert run.summary["test_examples"] == 20


def test_a_check_blames_only_the_odd_first_example(site):
    site.restart()
    warnings = " ".join(map(str, site.client.check(build, [ODD["grey"], *IMAGES])))
    assert "count as 0" in warnings
    assert "does not take the inputs" not in warnings
