"""Whatever the coordinator asks in a level round, an example adds a vector of norm at most 1."""

import itertools
import json
import math

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

from fedbucket.client.privacy.input_statistics import describe_residuals
from fedbucket.client.privacy.secret_slots import PADDING_SLOT
from fedbucket.networks.pytorch.model_weights.model_building import GlobalModels
from fedbucket.networks.pytorch.per_example.lazy_rows import LazyRows
from fedbucket.networks.pytorch.privacy.level_plan import start_predicting
from fedbucket.networks.pytorch.privacy.one_step import one_step
from fedbucket.networks.pytorch.user_task.task import task_of
from fedbucket.protocol.clipping import STATISTICS, Clipping, read_clipping
from fedbucket.protocol.errors import PrivacyError, UnsupportedModel
from fedbucket.protocol.level import NEAR_WEIGHT, SIZE_WEIGHT, Level, OutputLevel
from fedbucket.protocol.weights import layout
from fedbucket.studies.create.external import ExternalRequest, draft_settings

SETTINGS = draft_settings("study", ExternalRequest(b"", {"north": 1000}, 4.0, unit="example"))
WEIGHTS = {"0.weight": np.ones((1, 1), np.float32), "0.bias": np.zeros(1, np.float32)}
EXTREMES = [0.0, 1e-44, 1.0, -2.5, 777.0, -3e38, math.inf, math.nan]


def make_level(*bounds, layer="0", zero=0.0):
    return Level(layer=layer, outputs=tuple(OutputLevel(bound=bound) for bound in bounds), zero=zero)


class Branching(nn.Sequential):
    def forward(self, inputs):
        if (inputs == 777).any():
            raise ValueError("a bad row")
        return super().forward(inputs)


def build(kind=nn.Sequential, *rest, weight=1.0):
    model = kind(nn.Linear(1, 1), *rest)
    nn.init.constant_(model[0].weight, weight)
    nn.init.zeros_(model[0].bias)
    return model


def upload(model, level, inputs, targets):
    slots = np.full(16, PADDING_SLOT)
    slots[: 3 * len(inputs) : 3] = np.arange(len(inputs))
    options = {"clip_norm": 1.0, "phase": "level", "query": level, "learning_rate": 16, "declared_examples": 16}
    step = one_step(model, functional.mse_loss, inputs, targets, slots=slots, micro_batch=16, **options)
    statistics = step.pop(STATISTICS)
    assert not any(part.any() for part in step.values())
    return statistics


def upload_rows(model, level, rows):
    return upload(model, level, *torch.tensor(rows, dtype=torch.float32).split(1, dim=1))


@pytest.mark.parametrize("kind", [nn.Sequential, Branching])
def test_residuals_are_split_between_two_knots(kind):
    statistics = upload_rows(build(kind), make_level(10.0), [[1, 3], [0, 20], [0, -1e6], [1, math.nan]])
    assert statistics == pytest.approx([NEAR_WEIGHT * (0.2 + 0.5), 0.5 - 1, SIZE_WEIGHT * (0.3 + 0.5)])


@pytest.mark.parametrize("kind", [nn.Sequential, Branching])
def test_a_person_adds_the_mean_of_its_rows(kind):
    persons = [[[1, 3]], [[1, 2], [0, 5], [2, 11]]]
    rows = LazyRows(2, lambda index: torch.tensor(persons[index], dtype=torch.float32).split(1, dim=1), block=16)
    statistics = upload(build(kind), make_level(10.0), rows, None)
    assert statistics == pytest.approx([NEAR_WEIGHT * (0.2 + 0.5), 0, SIZE_WEIGHT * (0.3 + 0.6)])


def test_the_first_round_counts_the_residuals_sizes():
    assert np.flatnonzero(upload_rows(build(), make_level(None), [[1, 2], [0, -8]])).tolist() == [24, 27]


@pytest.mark.parametrize(
    ("after", "slopes"),
    [
        (nn.Identity(), 2),
        (nn.ReLU(), 1),
        (nn.Softplus(), 1 / (1 + math.exp(-2)) + 1 / (1 + math.exp(1))),
        (nn.Sigmoid(), 0),
        (nn.Hardtanh(), 1),
    ],
    ids=str,
)
def test_the_last_bin_counts_what_the_bias_does_not_move(after, slopes):
    statistics = upload_rows(build(nn.Sequential, after), make_level(None), [[2, 3], [-1, 3]])
    assert [statistics[:-1].sum(), statistics[-1]] == pytest.approx([slopes, 2 - slopes])


@pytest.mark.parametrize("bounds", [(None,), (None, None), (1e-30,), (1.0, None), (1.0, 300.0), (1e30,)], ids=str)
@pytest.mark.parametrize("zero", [0.0, 1e30])
@pytest.mark.parametrize("slope", [1.0, 0.3, 0.0])
def test_no_values_exceed_the_bound(bounds, zero, slope):
    pairs = np.array(list(itertools.product([*EXTREMES, 1e308, *np.linspace(-4, 4, 33)], repeat=2)))
    residuals, targets = (np.repeat(column[:, None], len(bounds), axis=1) for column in pairs.T)
    level = make_level(*bounds, zero=zero)
    slopes = [np.full_like(targets, slope), targets]  # the latter have all extremes
    norms = np.array([np.linalg.norm(describe_residuals(level, residuals, targets, own), axis=1) for own in slopes])
    assert 0.7 < norms.max() <= 1 + 1e-15


@pytest.mark.lengthy
@pytest.mark.parametrize("kind", [nn.Sequential, Branching])
@pytest.mark.parametrize(("bound", "weight"), [(None, 1.0), (1e-30, 1.0), (1.0, 1e30), (1e30, 1e-40)])
def test_an_added_example_stays_within_the_bound(kind, bound, weight):
    model, level, rows = build(kind, weight=weight), make_level(bound), [[2, 5], [400, 1e4]]
    without = upload_rows(model, level, rows)
    added = itertools.product([0.0, 777, -3e38, math.nan], [1, 1e18, math.inf])
    neighbours = np.array([upload_rows(model, level, [*rows, list(row)]) for row in added])
    assert 0 < np.linalg.norm(neighbours - without, axis=1).max() <= 1


@pytest.mark.parametrize(
    "change",
    [
        *({"outputs": [{"bound": bound}]} for bound in (0.0, -1.0, 1e-31, 1e31, math.nan)),
        {"outputs": [{"slope": 0.0}]},
        {"outputs": []},
        {"outputs": [{}, {}]},
        {"layer": "1"},
        {"zero": 1e31},
    ],
    ids=str,
)
def test_a_hostile_query_is_refused(change):
    metadata = {"phase": "level", "level": json.dumps({"layer": "0", "outputs": [{}]} | change)}
    with pytest.raises(PrivacyError, match="ask the coordinator"):
        read_clipping(SETTINGS, layout.layout_of(layout.dump(WEIGHTS, metadata)))


def test_a_layer_of_another_kind_is_refused():
    with pytest.raises(UnsupportedModel, match="linear layer"):
        upload_rows(build(nn.Sequential, nn.LayerNorm(1)), make_level(1.0, layer="1"), [[1, 3]])


def test_evaluation_mode_has_its_own_trials():
    task = task_of({"model": build, "data": print}, version="")
    models = GlobalModels()
    _, training = models.build(task, SETTINGS, layout.dump(WEIGHTS, {}))
    metadata = Clipping(1.0, "level", make_level(1.0)).to_metadata()
    _, predicting = models.build(task, SETTINGS, layout.dump(WEIGHTS, metadata))
    assert training.verdicts is not predicting.verdicts


class Dropping(nn.Module):
    def __init__(self):
        super().__init__()
        self.steps = nn.LSTM(2, 4, num_layers=2, dropout=0.5, batch_first=True)
        self.attention = nn.TransformerEncoderLayer(4, 2, 8, dropout=0.5, batch_first=True)
        self.head = nn.Linear(4, 1)

    def forward(self, inputs):
        features = self.attention(self.steps(inputs)[0]).mean(dim=1)
        return self.head(functional.dropout(features, training=self.training))


def test_residuals_are_those_of_evaluation_mode():
    model, inputs = Dropping(), torch.randn(5, 3, 2)
    expected = -model.eval()(inputs).sum().item()
    start_predicting(model.train())
    near, _, _ = upload(model, make_level(10.0, layer="head"), inputs, torch.zeros(5, 1))
    assert 10 * near / NEAR_WEIGHT == pytest.approx(expected, abs=1e-4)
