"""Under privacy per example, a generator that the task holds is secret, even if the task has seeded it publicly."""

import random
import sysconfig
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import ConcatDataset, Subset

import fedbucket
from fedbucket.networks.pytorch.model_weights.first_model import initial_model
from fedbucket.networks.pytorch.model_weights.model_building import GlobalModels
from fedbucket.networks.pytorch.per_example.general_path import GeneralPath
from fedbucket.networks.pytorch.privacy.private_examples import private_rows
from fedbucket.networks.pytorch.privacy.row_digest import digest_rows
from fedbucket.networks.pytorch.shared_metrics import evaluate_global_model
from fedbucket.networks.pytorch.user_task.generators import keep_states, seed_each
from fedbucket.networks.pytorch.user_task.held_generators import find_generators
from fedbucket.networks.pytorch.user_task.task import task_of
from fedbucket.protocol.settings import ClientSettings
from tests.support.data.tables import PRIVACY
from tests.support.federations.connected import Federation, poll
from tests.support.neural.monai_import import import_monai
from tests.support.settings import federation_settings

GLOBAL = np.random.default_rng(0)
PUBLIC_DRAWS = set(np.random.RandomState(0).random(20_000).tolist())


class Noisy(torch.utils.data.Dataset):
    def __init__(self, count=12):
        self.count = count
        self.generator = np.random.RandomState(0)
        self.draws = []

    def __len__(self):
        return self.count

    def __getitem__(self, index):
        self.draws.append(self.generator.random())
        return torch.full((2,), self.draws[-1]), index % 2


class Slotted:
    __slots__ = ("generator",)

    def __init__(self, generator):
        self.generator = generator


def nest(value, depth):
    return value if depth == 0 else nest(Subset(value, []), depth - 1)


HOLDERS = {
    "a deep attribute": lambda generator: nest(generator, 30),
    "a long list": lambda generator: ConcatDataset([*[[0]] * 500, [generator]]),
    "a slot": Slotted,
    "a base class": lambda generator: type("Child", (type("Base", (), {"R": generator}),), {})(),
    "a property": lambda generator: type("Holder", (), {"draw": property(lambda _: generator.random())})(),
    "a list of numbers": lambda generator: [1, np.float32(2), generator],
    "a closure": lambda generator: lambda: generator.random(),
    "a default": lambda generator: lambda held=generator: held,
    "a bound method": lambda generator: {"draw": partial(generator.normal, 0)},
    "an array": lambda generator: np.array([generator], object),
}


@pytest.mark.parametrize("holder", HOLDERS)
def test_a_generator_is_found(holder):
    generator = np.random.default_rng(0)
    assert generator in find_generators(HOLDERS[holder](generator))


def test_a_global_is_found_inside_a_comprehension():
    assert GLOBAL in find_generators(lambda examples: [GLOBAL.normal() for _ in examples])


def test_the_globals_of_an_installed_library_are_left_alone():
    def draw():
        return GLOBAL.normal()

    assert find_generators(draw) == [GLOBAL]
    library_file = Path(sysconfig.get_path("purelib"), "library.py")
    draw.__code__ = draw.__code__.replace(co_filename=str(library_file))
    assert find_generators(draw) == []


@pytest.mark.parametrize(
    "generator", [np.random.RandomState(np.random.PCG64(0)), np.random.default_rng(0), random.Random(0)], ids=type
)
def test_a_generator_is_seeded_and_restored(generator):
    with keep_states([generator]):
        unseeded = generator.random()
    with keep_states([generator]):
        seed_each([generator], b"key")
        assert generator.random() != unseeded
    assert generator.random() == unseeded


def test_a_digest_is_reproducible_and_leaves_the_secret_state():
    dataset = Noisy()
    rows = private_rows(task_of({"model": nn.Identity, "data": lambda *_: None}, ""), dataset, "cpu", None)
    dataset.generator.seed(1)
    first = digest_rows(*rows)
    assert dataset.generator.random() == np.random.RandomState(1).random()
    assert digest_rows(*rows) == first


def test_a_trial_does_not_seed_a_generator_that_the_data_share():
    model = nn.Linear(2, 2)
    model.generator = np.random.RandomState(1)
    general = GeneralPath(model, nn.functional.cross_entropy)
    general.run(general.list_gradients, (torch.ones(1, 2), torch.tensor([0])), b"trial")
    assert model.generator.random() == np.random.RandomState(1).random()


@pytest.mark.lengthy
def test_scale_training_and_scoring_rounds_draw_secretly(tmp_path):
    model = nn.Sequential(fedbucket.Standardize(2), nn.Linear(2, 2))
    fedbucket.new_from_model(tmp_path / "loop", model, {"north": 12}, rounds=20, private_score=True)
    federation = Federation(tmp_path)
    client = federation.connect()
    scored_rounds = 0
    for _ in range(20):
        training, held_out = Noisy(), Noisy()
        assert poll(client).train(model, training, held_out=held_out)
        federation.sweep()
        is_scored = len(held_out.draws) >= 12
        scored_rounds += is_scored
        assert PUBLIC_DRAWS.isdisjoint((held_out if is_scored else training).draws[-12:])
    assert 0 < scored_rounds < 20


def test_a_noised_accuracy_draws_secretly():
    held_out = Noisy()
    task = task_of({"model": lambda: nn.Linear(2, 2), "data": lambda *_: held_out}, "")
    roster = [{"id": "alder", "examples": 12, "validation_examples": 12}]
    metrics = {"share": "noised", "noise_multiplier": 5.0}
    settings = federation_settings(quorum=1, client=roster, privacy=PRIVACY, metrics=metrics)
    assignment = SimpleNamespace(settings=settings, model=initial_model(task, settings))
    client = ClientSettings(id="alder", data="")
    evaluate_global_model(task, "", assignment, client, GlobalModels(), np.random.default_rng(1).random)
    assert PUBLIC_DRAWS.isdisjoint(held_out.draws[-12:])


@pytest.mark.lengthy
def test_monais_transforms_are_found():
    transforms = import_monai().transforms
    flip = transforms.RandFlipd("image").set_random_state(0)
    generators = find_generators(transforms.Compose([transforms.OneOf([flip])]))
    assert flip.R in generators
