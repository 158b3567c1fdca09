"""Whatever the coordinator asks of added layers, or writes into them, an example adds a vector of norm at most 1."""

import itertools
import math

import numpy as np
import pytest
import torch
from torch.nn import functional

from fedbucket.client.privacy.input_statistics import count_bins
from fedbucket.client.privacy.secret_slots import PADDING_SLOT
from fedbucket.networks.pytorch.model_weights.model_building import GlobalModels, build_global_model
from fedbucket.networks.pytorch.per_example.lazy_rows import split_stacked
from fedbucket.networks.pytorch.per_example.row_loading import lazy_rows
from fedbucket.networks.pytorch.privacy.one_step import one_step
from fedbucket.networks.pytorch.scaling.placement import balance_targets
from fedbucket.networks.pytorch.user_task.task import task_of
from fedbucket.protocol.added_scaling import FirstLook, Size
from fedbucket.protocol.clipping import STATISTICS, Clipping, read_clipping
from fedbucket.protocol.errors import PrivacyError
from fedbucket.protocol.scales import BINS, KNOTS, MISSING_BIN, ZERO_BIN, Column, ScaleSearch, Status
from fedbucket.protocol.weights import layout
from fedbucket.studies.create.external import ExternalRequest, draft_settings
from tests.support.neural.raw_data import Towers, build_first_model

HEAD, TOWER, TARGETS = "head.input_scaling", "tower.input_scaling", "head.target_scaling"
LOOK = FirstLook(layers=(HEAD, TOWER, TARGETS))
WEIGHTS = build_first_model(Towers(), functional.mse_loss)
SETTINGS = draft_settings("study", ExternalRequest(b"", {"north": 1000}, 4.0, unit="example"))
SLOTS = 32


class General(Towers):
    def forward(self, numbers, codes):
        if (numbers == 777).any():
            raise ValueError("a bad row")
        return super().forward(numbers, codes)


class Positive(Towers):
    def forward(self, numbers, codes):
        return functional.softplus(super().forward(numbers, codes))


class OwnUnit(Towers):
    def forward(self, numbers, codes):
        return 1000 * super().forward(numbers, codes)


def search(*layers, columns, centre=0.0):
    queue = tuple(Column(index=index, centre=centre) for index in range(columns))
    return ScaleSearch(layer=layers[0], further_layers=layers[1:], queue=queue, columns_per_round=99, rounds_left=1)


def upload(query, rows, model=Towers, loss=functional.mse_loss, is_lazy=False, weights=WEIGHTS):
    """Return the statistics of rows that each have three inputs and a target. The weights' part must be 0."""
    task = task_of({"model": model, "data": print, "loss": loss}, version="")
    module, _ = build_global_model(task, layout.dump(weights, Clipping(1.0, "scales", query).to_metadata()))
    balance_targets(task, module, "cpu")
    values = torch.tensor(rows, dtype=torch.float32)
    examples = (values[:, :3], torch.ones(len(rows), dtype=torch.long)), values[:, 3]
    if is_lazy:
        examples = split_stacked(*examples), None
    slots = np.full(SLOTS, PADDING_SLOT)
    slots[: 6 * len(rows) : 6] = np.arange(len(rows))
    options = {"clip_norm": 1.0, "phase": "scales", "query": query, "learning_rate": 32, "declared_examples": 32}
    step = one_step(module, loss, *examples, slots=slots, micro_batch=16, **options)
    statistics = step.pop(STATISTICS)
    assert not any(part.any() for part in step.values())
    return statistics


@pytest.fixture(params=[{}, {"is_lazy": True}, {"model": General}], ids=["stacked", "lazy", "general"])
def path(request):
    return request.param


def test_a_first_look_counts_each_examples_class(path):
    rows = [[1, 50, 1, 1], [math.nan, 1, 1e-4, 500], [1, 1, 1, math.nan]]  # the last example fails
    expected = np.zeros((3, len(Size)))
    expected[0, [Size.USUAL, Size.TINY]] = 1
    expected[1, [Size.LARGE, Size.HUGE]] = 1
    expected[2, [Size.USUAL, Size.HUGE]] = 1
    np.testing.assert_allclose(upload(LOOK, rows, **path), expected.ravel() / math.sqrt(3))


@pytest.mark.parametrize("options", [{"model": OwnUnit}, {"loss": torch.nn.BCEWithLogitsLoss()}], ids=str)
def test_only_a_regressions_own_output_has_targets(options):
    assert not upload(LOOK, [[1, 1, 1, 1]], **options)[-len(Size) :].any()


def test_targets_are_traced_back_through_a_softplus():
    target = functional.softplus(torch.tensor(-3.0)).item()
    histogram = upload(search(TARGETS, columns=1), [[1, 1, 1, target]], model=Positive)
    assert histogram[:ZERO_BIN] @ KNOTS == pytest.approx(-3, rel=1e-4)


def test_learned_columns_count_as_zeros(path):
    histograms = 3 * upload(search(HEAD, TOWER, columns=9), [[math.nan, 0, 50, 1]], **path).reshape(9, BINS)
    assert histograms[:, ZERO_BIN].round(6).tolist() == [1, 1, 1, 1, 1, 1, 0, 0, 1]
    assert histograms[7, MISSING_BIN] == pytest.approx(1)


class UnitNorm(Towers):
    def forward(self, numbers, codes):
        embedded = self.codes(codes)
        direction = embedded / embedded.norm(dim=1, keepdim=True)
        return self.head(torch.cat([direction, self.tower(numbers[:, :2]), numbers[:, 2:]], dim=1)).squeeze(1)


class Packed(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.steps = torch.nn.GRU(1, 1, batch_first=True)

    def forward(self, numbers, _):
        packed = torch.nn.utils.rnn.pack_padded_sequence(numbers[..., None], [3], batch_first=True)
        return self.steps(packed)[1].flatten()


def test_a_model_may_divide_by_a_learned_value():
    assert upload(LOOK, [[1, 50, 1, 1]], model=UnitNorm).sum() == pytest.approx(math.sqrt(3))


def test_packed_sequences_are_measured():
    look = FirstLook(layers=("steps.input_scaling",))
    statistics = upload(look, [[1, 50, 1, 1]], model=Packed, weights=build_first_model(Packed()))
    assert statistics[Size.LARGE] == pytest.approx(1)


def test_a_long_example_does_not_multiply_another_layers_columns():
    wide = np.broadcast_to(0.0, (1, 1, 2**20))
    assert count_bins(search(HEAD, TOWER, columns=1), np.zeros((1, 2**16, 1)), wide)[0, ZERO_BIN] == 1


class Inverting(torch.nn.Linear):
    def forward(self, inputs):
        return torch.linalg.inv(super().forward(inputs[..., None]).mean(dim=1)[..., None]).flatten(1)


def test_weights_on_which_padding_fails_do_not_reveal_a_common_length(caplog):
    task = task_of({"model": lambda: Inverting(1, 1), "data": print, "loss": functional.mse_loss}, version="")
    hostile = {"weight": np.ones((1, 1), np.float32), "bias": np.zeros(1, np.float32)}
    module, own_model = build_global_model(task, layout.dump(hostile, {}), verdicts={})
    rows = lazy_rows(task, [(torch.ones(length), torch.zeros(1)) for length in (37, 32)], "cpu", None)
    slots = np.array([0, 1, *[PADDING_SLOT] * 30])
    options = {"clip_norm": 1.0, "learning_rate": 32, "declared_examples": 32, "own_model": own_model}
    step = one_step(module, functional.mse_loss, rows, None, slots=slots, **options)
    assert math.hypot(*(part.item() for part in step.values())) == pytest.approx(1)
    assert "1 of 2 examples count as 0" in caplog.text


def with_scales(centre, scale):
    values = {"centre": centre, "scale": scale}
    return {name: np.full_like(array, values.get(name.split(".")[-1], array)) for name, array in WEIGHTS.items()}


QUERIES = [
    LOOK,
    FirstLook(layers=(TARGETS,)),
    search(TARGETS, columns=1),
    search(TARGETS, TOWER, HEAD, columns=10, centre=1e30),
]


@pytest.mark.lengthy
@pytest.mark.parametrize("weights", [WEIGHTS, with_scales(1e18, 1e-30), with_scales(1, 0), with_scales(0, -3e38)])
@pytest.mark.parametrize("query", QUERIES)
def test_an_added_example_stays_within_the_bound(path, query, weights):
    rows = [[2, 1, 1, 5], [400, 5, 1, 1e4]]
    without = upload(query, rows, weights=weights, **path)
    extremes = [0.0, 1e-44, 777, -3e38, math.nan]
    neighbours = [
        upload(query, [*rows, [value, value, value, target]], weights=weights, **path)
        for value, target in itertools.product(extremes, [1, math.inf])
    ]
    largest = np.linalg.norm(np.array(neighbours) - without, axis=1).max()
    assert largest <= 1
    assert largest > 0.999 or weights is not WEIGHTS


@pytest.mark.parametrize(
    "query",
    [
        FirstLook(layers=(HEAD, HEAD)),
        FirstLook(layers=("codes",)),
        search(HEAD, HEAD, columns=8),
        search(HEAD, "codes", columns=2),
        search(HEAD, TOWER, columns=10),
    ],
)
def test_a_query_that_the_model_lacks_is_refused(query):
    model = layout.dump(WEIGHTS, Clipping(1.0, "scales", query).to_metadata())
    with pytest.raises(PrivacyError, match="expected"):
        read_clipping(SETTINGS, layout.layout_of(model))


def test_a_layer_that_the_coordinator_turns_off_gets_new_trials():
    task = task_of({"model": Towers, "data": print, "loss": functional.mse_loss}, version="")
    metadata = Clipping(1.0, "scales", LOOK).to_metadata()
    unused = {f"{TOWER}.standardize_status": np.full(2, Status.UNUSED, np.float32)}
    models = GlobalModels()
    _, with_layer = models.build(task, SETTINGS, layout.dump(WEIGHTS, metadata))
    _, without_layer = models.build(task, SETTINGS, layout.dump(WEIGHTS | unused, metadata))
    assert with_layer.verdicts is not without_layer.verdicts
