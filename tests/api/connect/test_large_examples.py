"""One large example does not stop a private site, and changes no other example's gradient."""

from contextlib import nullcontext

import numpy as np
import pytest
import torch
from torch import nn

import fedbucket
from fedbucket.client.privacy.secret_slots import count_slots, random_slots
from fedbucket.networks.pytorch.checks.site_checks import check_site
from fedbucket.networks.pytorch.per_example.general_path import GeneralPath
from fedbucket.networks.pytorch.per_example.path_choice import OwnModel, PathChooser
from fedbucket.networks.pytorch.per_example.slots import fill_slots
from fedbucket.networks.pytorch.privacy.correct_count import count_correct
from fedbucket.networks.pytorch.user_task.task import task_of
from fedbucket.protocol.errors import FedbucketError, UnsupportedModel
from tests.support.federations.connected import Federation, poll
from tests.support.federations.one_site import PrivateSite

pytestmark = pytest.mark.lengthy

MEMORY = 8_000_000  # bytes
TOO_LARGE = "does not fit into this machine's memory"
GENERATOR = torch.Generator().manual_seed(0)
SMALL = [(torch.rand(3, 8, 8, generator=GENERATOR), number % 2) for number in range(20)]
LARGE = (torch.rand(3, 64, 64, generator=GENERATOR), 1)  # its layer's output has 0.26 MB, and 64 of them do not fit
HUGE = (torch.rand(3, 256, 256, generator=GENERATOR), 1)  # 4 MB, which a gradient needs three times


@pytest.fixture(autouse=True)
def small_machine(monkeypatch):
    monkeypatch.setattr("fedbucket.networks.pytorch.per_example.micro_batch._memory_bytes", lambda: MEMORY)


class Mean(nn.Module):
    def forward(self, images):
        return images.mean(dim=(2, 3))


def build():
    torch.manual_seed(0)
    return nn.Sequential(nn.Conv2d(3, 16, 1), nn.ReLU(), Mean(), nn.Linear(16, 2))


def as_task(examples):
    return task_of({"model": build, "data": lambda _, split: examples if split == "train" else None}, "")


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    return PrivateSite(tmp_path_factory.mktemp("site"), build, 21)


@pytest.mark.parametrize("position", [0, 20])
def test_a_large_example_is_computed_alone(site, position):
    site.restart()
    with_large = site.update([*SMALL[:position], LARGE, *SMALL[position:]])
    np.testing.assert_allclose(with_large, site.update(SMALL) + site.update([LARGE]), atol=1e-4)
    assert np.linalg.norm(site.update([LARGE])) > 0.1


def test_a_large_example_fills_no_block_with_padding_on_a_large_machine(tmp_path, monkeypatch):
    monkeypatch.setattr("fedbucket.networks.pytorch.per_example.micro_batch._memory_bytes", lambda: 10**11)
    widths = set()

    def record_batch(inputs, slots):
        widths.add(inputs.shape[-1])
        return fill_slots(inputs, slots)

    monkeypatch.setattr("fedbucket.networks.pytorch.per_example.clipped_sum.fill_slots", record_batch)
    site = PrivateSite(tmp_path, build, 21)
    with_huge = site.update([HUGE, *SMALL])
    assert 8 in widths
    assert 256 not in widths
    np.testing.assert_allclose(with_huge, site.update(SMALL) + site.update([HUGE]), atol=1e-4)

    task = as_task([HUGE] * 2)
    client = site.assignment.client.model_copy(update={"data": ""})
    notes = check_site(task, "", task.data("", "train"), site.assignment.settings, client).notes
    assert "micro_batch" not in " ".join(notes)


@pytest.mark.parametrize("position", [0, 20])
def test_an_example_that_cannot_fit_counts_as_zero(site, position, caplog):
    site.restart()
    with_huge = site.update([*SMALL[:position], HUGE, *SMALL[position:]])
    assert "1 of 21 examples count as 0" in caplog.text
    assert TOO_LARGE in caplog.text
    np.testing.assert_allclose(with_huge, site.update(SMALL), atol=1e-5)


@pytest.mark.parametrize("examples", [[HUGE] * 2, (HUGE[0][None], torch.tensor([1]))], ids=["a list", "tensors"])
@pytest.mark.parametrize("is_first_round", [True, False])
def test_a_site_refuses_if_no_example_fits(site, examples, is_first_round):
    site.restart()
    if not is_first_round:
        site.update(SMALL)
    with pytest.raises(UnsupportedModel, match="no example fits"):
        site.update(examples)


def test_the_preflight_accepts_a_huge_first_example(site):
    task = as_task([HUGE, LARGE, *SMALL[1:]])
    client = site.assignment.client.model_copy(update={"data": ""})
    notes = check_site(task, "", task.data("", "train"), site.assignment.settings, client).notes
    assert any(TOO_LARGE in note for note in notes)


@pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")
@pytest.mark.parametrize("has_others", [True, False])
def test_no_check_passes_a_huge_example_through_the_model(has_others):
    """A rehearsal runs the preflight, the comparison with the global model and the measurement of gradient norms."""
    widths = set()
    model = build()
    model[0].register_forward_hook(lambda _, inputs, output: widths.add(output.shape[-1]))
    examples = [(torch.rand(3, 400, 400), 1), *(SMALL if has_others else [])]  # its layer's output has 10 MB
    with nullcontext() if has_others else pytest.raises(FedbucketError, match="no example fits"):
        fedbucket.simulate(model, {"north": examples}, nn.CrossEntropyLoss(), epsilon=4, rounds=2, baselines=False)
    assert widths == ({8} if has_others else set())


class Attention(nn.Linear):
    """Compares all pairs of its input's vectors, and records for how many vectors it has done so."""

    def __init__(self, compared):
        super().__init__(1, 1)
        self.record = lambda vectors: compared.append(vectors)

    def forward(self, vectors):
        scores = super().forward(vectors) @ vectors.mT
        self.record(vectors.shape[1])
        return scores.mean(dim=(1, 2))


def test_the_trial_ends_before_an_operation_that_cannot_fit():
    compared = []
    chooser = PathChooser(GeneralPath(Attention(compared), nn.functional.mse_loss), OwnModel())
    assert chooser.fits((torch.ones(1, 100, 1), torch.ones(1)))
    assert not chooser.fits((torch.ones(1, 200_000, 1), torch.ones(1)))  # its scores would take 160 GB
    assert compared == [100]


@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # torch's compiler imports deprecated parts of torch
def test_a_compiled_model_is_measured():
    model = torch.compile(build(), backend="eager", fullgraph=True)
    chooser = PathChooser(GeneralPath(model, nn.functional.cross_entropy), OwnModel())
    assert chooser.fits((SMALL[0][0][None], torch.tensor([1])))
    assert not chooser.fits((HUGE[0][None], torch.tensor([1])))


def test_a_noised_accuracy_counts_a_huge_example_as_wrong(caplog):
    def count(examples):
        slots = random_slots(len(examples), count_slots(21), np.random.default_rng(0).random)
        return count_correct(as_task(examples), build(), examples, "cpu", slots)

    assert count([HUGE, *SMALL]) == count(SMALL) > 0
    assert TOO_LARGE in caplog.text


def join_images(patients):
    return torch.cat([images for images, _ in patients]), torch.cat([labels for _, labels in patients])


def make_patient(images, dtype=torch.int64):
    return torch.rand(images, 3, 8, 8, generator=GENERATOR), torch.ones(images, dtype=dtype)


@pytest.mark.parametrize(
    ("odd", "cause"),
    [(make_patient(0), ""), (make_patient(2000), TOO_LARGE), (make_patient(2, torch.float32), "failed, and score 0")],
    ids=["no image", "many slices", "float labels"],
)
def test_scoring_rounds_accept_an_odd_first_patient(tmp_path, odd, cause, caplog):
    def loss(output, labels):
        return nn.functional.cross_entropy(output, labels.long())

    fedbucket.new_from_model(tmp_path / "loop", build, {"north": 21}, rounds=7, self_tuning=True, private_score=True)
    federation = Federation(tmp_path)
    patients = [odd, *(make_patient(2) for _ in range(5))]
    client = federation.connect()
    for _ in range(7):
        assert poll(client).train(build, patients, loss, collate=join_images, held_out=patients)
        federation.sweep()
    assert federation.count_charges() == 7
    assert cause in " ".join(message for message in caplog.messages if "held-out" in message)
