"""Which models get scaling layers, and where."""

import copy

import pytest
import torch
from torch import nn
from torch.nn import functional

from fedbucket import Standardize
from fedbucket.networks.pytorch.user_task.loss_probe import probe_distance
from fedbucket.networks.pytorch.user_task.task import task_of
from fedbucket.protocol.added_scaling import list_added_layers
from tests.support.neural.raw_data import Towers, build_first_model


@pytest.fixture(autouse=True)
def seed():
    torch.manual_seed(0)


class Series(nn.Module):
    def __init__(self):
        super().__init__()
        self.steps = nn.GRU(3, 4, batch_first=True)
        self.head = nn.Linear(4, 2)

    def forward(self, inputs):
        return self.head(self.steps(inputs)[0][:, -1])


class Text(nn.Module):
    def __init__(self):
        super().__init__()
        self.words = nn.Embedding(50, 4)
        self.head = nn.Linear(4, 2)

    def forward(self, tokens, mask):
        return self.head((self.words(tokens) * mask[..., None]).sum(dim=1))


class Branching(nn.Sequential):
    def forward(self, inputs):
        return super().forward(inputs if inputs.ndim == 2 else inputs.flatten(1))


def build_mlp():
    return nn.Sequential(nn.Linear(3, 16), nn.ReLU(), nn.Linear(16, 2))


def build_with_own_start():
    model = nn.Sequential(nn.Linear(3, 16), nn.ReLU(), nn.Linear(16, 1))
    nn.init.kaiming_normal_(model[0].weight)
    nn.init.zeros_(model[0].bias)
    nn.init.constant_(model[2].bias, -3)
    return model


def train_briefly(model, *inputs):
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    for _ in range(20):
        model(*inputs).square().mean().backward()
        optimizer.step()
    return model


PLACES = {
    "dense": (build_mlp, ["0.input_scaling"]),
    "one layer": (lambda: nn.Linear(3, 2), ["input_scaling"]),
    "own start": (build_with_own_start, ["0.input_scaling"]),
    "towers": (Towers, ["head.input_scaling", "tower.input_scaling"]),
    "images": (lambda: nn.Sequential(nn.Conv2d(1, 2, 3), nn.Flatten(), nn.Linear(8, 2)), ["0.input_scaling"]),
    "series": (Series, ["steps.input_scaling"]),
    "untraceable": (lambda: Branching(*build_mlp()), ["0.input_scaling"]),
    "batch norm": (lambda: nn.Sequential(nn.BatchNorm1d(3), *build_mlp()), ["0.batch_scaling"]),
    "tokens": (Text, []),
    "explicit": (lambda: nn.Sequential(Standardize(3), *build_mlp()), []),
    "trained": (lambda: train_briefly(build_mlp(), 5 + torch.randn(9, 3)), []),
    "frozen": (lambda: nn.Sequential(nn.Linear(3, 3).requires_grad_(requires_grad=False), *build_mlp()), []),
}


@pytest.mark.parametrize(("build", "layers"), PLACES.values(), ids=PLACES)
def test_the_layers_that_get_raw_inputs_are_scaled(build, layers):
    model = build()
    names = set(model.state_dict())
    assert list_added_layers(build_first_model(model)) == layers
    assert set(model.state_dict()) == names


@pytest.mark.parametrize("options", [{"rounds": 10}, {"clip_norm": 1.0}, {"rounds": 8, "self_tuning": True}], ids=str)
def test_a_study_that_cannot_fit_them_adds_none(options):
    assert list_added_layers(build_first_model(build_mlp(), functional.mse_loss, **options)) == []


@pytest.mark.parametrize("loss", [functional.mse_loss, None])
def test_the_last_layer_that_is_called_gets_the_targets_unit(loss):
    assert "head.target_scaling" in list_added_layers(build_first_model(Towers(), loss))


def test_batch_norm_of_the_inputs_loses_its_tensors_and_a_hidden_one_is_converted():
    weights = build_first_model(nn.Sequential(nn.BatchNorm1d(3), nn.Linear(3, 8), nn.BatchNorm1d(8), nn.Linear(8, 2)))
    assert {name.split(".")[1] for name in weights if name.startswith("0.")} == {"batch_scaling"}
    assert "2.converted_to_group_norm" in weights


DEGREES = {
    "squared": (functional.mse_loss, 2),
    "absolute": (functional.l1_loss, 1),
    "huber": (functional.huber_loss, 1),
    "root": (lambda output, target: (functional.mse_loss(output, target) + 1e-8).sqrt(), 1),
    "relative": (lambda output, target: (output / target - 1).abs().mean(), 0),
    "log link": (functional.poisson_nll_loss, None),
    "logits": (functional.binary_cross_entropy_with_logits, None),
    "risks": (functional.binary_cross_entropy, None),
    "own unit": (lambda output, target: functional.mse_loss(output, target / 1000), None),
}


@pytest.mark.parametrize(("loss", "degree"), DEGREES.values(), ids=DEGREES)
def test_only_a_distance_has_a_degree(loss, degree):
    distance = probe_distance(task_of({"model": print, "data": print, "loss": loss}, version=""), 1)
    assert (distance and distance.degree) == degree


@pytest.mark.parametrize("is_copy", [False, True])
def test_a_modules_default_embedding_starts_small(is_copy):
    model = copy.deepcopy(Towers()) if is_copy else Towers()
    assert build_first_model(model)["codes.weight"] == pytest.approx(0.02 * model.codes.weight.detach().numpy())


def with_vectors(vectors):
    model = Towers()
    model.codes = nn.Embedding(*vectors.shape)
    model.codes.weight.data.copy_(vectors)
    return model


TRAINED_TABLES = {
    "with its model": lambda: train_briefly(Towers(), 5 + torch.randn(30, 3), torch.arange(30)),
    "of another size": lambda: with_vectors(0.6 * torch.randn(3000, 4)),
    "with related columns": lambda: with_vectors(0.8 * torch.randn(300, 1) + 0.6 * torch.randn(300, 4)),
}


@pytest.mark.parametrize("build", TRAINED_TABLES.values(), ids=TRAINED_TABLES)
def test_a_trained_embedding_stays(build):
    model = build()
    assert build_first_model(model)["codes.weight"].tolist() == model.codes.weight.tolist()
