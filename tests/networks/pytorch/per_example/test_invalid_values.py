"""An example with an invalid value counts as 0 on every path, and so does the placeholder of an empty table."""

import inspect
import math

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint
from torch.utils.data import TensorDataset, default_collate

from fedbucket import Standardize
from fedbucket.client.checkpoints import NO_CHECKPOINTS
from fedbucket.client.privacy.secret_slots import PADDING_SLOT
from fedbucket.networks.pytorch.checks.examples import NoExamples
from fedbucket.networks.pytorch.model_weights.first_model import initial_model
from fedbucket.networks.pytorch.per_example.lazy_rows import LazyRows, split_stacked
from fedbucket.networks.pytorch.per_example.non_raising import ValueCheck, nan_instead_of_errors
from fedbucket.networks.pytorch.per_example.row_sums import bind_rows
from fedbucket.networks.pytorch.privacy.correct_count import count_correct
from tests.support.neural.tasks import assignment, make_task, study, trainer

pytestmark = [pytest.mark.lengthy, pytest.mark.filterwarnings("ignore:There is a performance drop")]

INPUTS = torch.randn(6, 3, generator=torch.Generator().manual_seed(0))
LABELS = torch.tensor([0, 1, 1, 0, 1, 1])
ODD_ROW = 2
CLASS_WEIGHTS = torch.tensor([1.0, 2.0, 3.0])


def spread(labels):
    return labels[:, None].expand(-1, 3).float()


def ctc(output, targets):
    steps = output.log_softmax(1).expand(4, -1, -1)
    return nn.CTCLoss(blank=2)(steps, targets, [4] * len(output), [1] * len(output))


# Each loss accepts the labels 0 and 1, and rejects -7 and 9.
REJECTING = {
    "BCELoss": lambda output, labels: nn.BCELoss()(output.sigmoid(), spread(labels)),
    "CrossEntropyLoss": nn.CrossEntropyLoss(),
    "smoothed": nn.CrossEntropyLoss(CLASS_WEIGHTS, label_smoothing=0.1, ignore_index=5),
    "pixels": lambda output, labels: functional.cross_entropy(output[..., None, None], labels[:, None, None]),
    "CTCLoss": lambda output, labels: ctc(output, labels[:, None]),
    "concatenated CTC": ctc,
    "GaussianNLLLoss": lambda output, labels: nn.GaussianNLLLoss()(output, spread(labels), 2 - spread(labels).abs()),
    "MultiLabelMarginLoss": lambda output, labels: nn.MultiLabelMarginLoss()(output, spread(labels).long()),
    "MultiMarginLoss": nn.MultiMarginLoss(),
    "NLLLoss": nn.NLLLoss(),
    "one_hot": lambda output, labels: (output * functional.one_hot(labels, 3)).mean(),
}
if hasattr(nn, "LinearCrossEntropyLoss"):
    REJECTING["LinearCrossEntropyLoss"] = nn.LinearCrossEntropyLoss(3, 3).requires_grad_(requires_grad=False)
OWN_CODE = {
    "gather": lambda output, labels: output.gather(1, labels[:, None]).mean(),
    "index": lambda output, labels: (CLASS_WEIGHTS[labels] * output[:, 0]).mean(),
    "Brier": lambda output, labels: (output - functional.one_hot(labels, num_classes=3)).square().mean(),
    "hidden NaN": lambda output, labels: (output + functional.embedding(labels, torch.eye(3)).nan_to_num()).mean(),
}


def with_label(label):
    return LABELS.index_fill(0, torch.tensor(ODD_ROW), label)


def sum_rows(path, loss, labels, without=None):
    """Return the flat sum, and how many examples counted as 0. Every call draws the same dropout."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Dropout(0.2), nn.Linear(3, 3))
    rows = (INPUTS, labels)
    if path in ("lazy", "general"):
        rows = (LazyRows(len(labels), split_stacked(*rows).load, block=16 if path == "lazy" else 1), None)
    slots = np.array([row if row < len(labels) and row != without else PADDING_SLOT for row in range(16)])
    sums = bind_rows(model, loss, 1.0, None, *rows, with_tally=True)
    if path == "rank":
        return sums.sum_span(slots, all_slots=32)
    tensors, zeroed = sums(None, slots, NO_CHECKPOINTS)
    return torch.cat([tensor.flatten() for tensor in tensors.values()]), zeroed


@pytest.mark.parametrize("name", [name for name in dir(nn) if name.endswith("Loss") and name not in REJECTING])
def test_every_other_loss_of_torch_accepts_any_value(name):
    if name == "AdaptiveLogSoftmaxWithLoss":  # a layer that branches on its labels, and so takes the general path
        layer = nn.AdaptiveLogSoftmaxWithLoss(3, 3, [2], div_value=1)
        assert sum_rows("stacked", lambda output, labels: layer(output, labels).loss, with_label(9))[1] == 1
        return
    loss = getattr(nn, name)(reduction="sum")
    for value in (-7.0, 9.0, math.inf, math.nan):
        arguments = [torch.full((3, 3), value) for _ in inspect.signature(loss.forward).parameters]
        if name == "CosineEmbeddingLoss":
            arguments[-1] = torch.full((3,), value)
        assert loss(*arguments).shape == ()


@pytest.mark.parametrize("path", ["stacked", "lazy", "general", "rank"])
@pytest.mark.parametrize("name", REJECTING | OWN_CODE)
def test_an_invalid_label_gives_the_sum_without_its_example(name, path, caplog):
    loss = (REJECTING | OWN_CODE)[name]
    expected, zeroed = sum_rows(path, loss, LABELS, without=ODD_ROW)
    assert zeroed == 0
    for label in (-7, 9):
        total, zeroed = sum_rows(path, loss, with_label(label))
        assert zeroed == 1
        assert torch.equal(total, expected)
    if path != "rank":  # the first rank warns for all
        assert "1 of 6 examples count as 0" in caplog.text


@pytest.mark.parametrize("name", REJECTING)
def test_a_batch_loses_only_the_invalid_row(name, caplog):
    loss = REJECTING[name]
    output = (INPUTS / 10).requires_grad_()
    (expected,) = torch.autograd.grad(loss(output, LABELS), output)
    with nan_instead_of_errors():
        (guarded,) = torch.autograd.grad(loss(output, LABELS), output)
    assert torch.equal(guarded, expected)
    assert caplog.text == ""

    with nan_instead_of_errors():
        (gradient,) = torch.autograd.grad(loss(output, with_label(9)), output)
    expected[ODD_ROW] = 0
    torch.testing.assert_close(gradient / gradient.norm(), expected / expected.norm())
    assert "a label beyond the classes" in caplog.text


METHODS = {
    "one step": study("example", examples=6),
    "convex": study("example", examples=6, local_epochs=2, learning_rate=0.1),
    "dp-sgd": study("dp-sgd", examples=6, local_epochs=4),
    "client": study("client", examples=6),
}


def train(method, dataset, model=lambda: nn.Linear(3, 3), **functions):
    task = make_task(model=model, data=lambda *_: dataset, **functions)
    settings = METHODS[method]
    update = trainer(task, settings, deployed=True)(assignment(settings, initial_model(task, settings), is_first=True))
    return np.concatenate([change.ravel() for change in update.difference.values()])


@pytest.mark.parametrize("method", METHODS)
def test_every_method_answers_as_without_the_example(method, caplog):
    expected = train(method, TensorDataset(INPUTS[:-1], LABELS[:-1]))
    labels = torch.cat([LABELS[:-1], torch.tensor([9])])
    np.testing.assert_allclose(train(method, TensorDataset(INPUTS, labels)), expected, atol=1e-6)
    assert "a label beyond the classes" in caplog.text


@pytest.mark.parametrize("functions", [{}, {"collate": default_collate}], ids=["stacked", "lazy"])
@pytest.mark.parametrize("method", METHODS)
def test_the_placeholder_of_an_empty_table_adds_nothing(method, functions):
    def model():
        layer = nn.Linear(3, 3)
        return layer if method == "convex" else nn.Sequential(Standardize(3, centre=1.0, scale=1.0), layer)

    update = train(method, NoExamples(INPUTS[:0], LABELS[:0]), model, **functions)
    only_noise = train(method, TensorDataset(INPUTS[:1], torch.tensor([9])), model, **functions)
    np.testing.assert_array_equal(update, only_noise if method == "dp-sgd" else 0)


@pytest.mark.parametrize("encode", [lambda codes: torch.eye(3)[codes], lambda codes: functional.one_hot(codes, 3)])
def test_an_invalid_input_counts_as_a_wrong_prediction(encode):
    class Lookup(nn.Linear):
        def forward(self, codes):
            return encode(codes) + 0 * self.bias

    task = make_task(model=lambda: Lookup(1, 3), data=lambda *_: None)
    slots = np.array([*range(6), *[PADDING_SLOT] * 10])
    assert count_correct(task, Lookup(1, 3), TensorDataset(with_label(9), with_label(0)), "cpu", slots) == 5


def test_a_loss_inside_the_model_is_checked_too():
    class Transcriber(nn.Linear):
        def forward(self, inputs, labels):
            return {"loss": ctc(super().forward(inputs), labels[:, None])}

    rows = [{"inputs": INPUTS[0], "labels": label} for label in torch.tensor([1, 9])]
    without, with_row = (train("one step", dataset, lambda: Transcriber(3, 3)) for dataset in (rows[:1], rows))
    assert without.any()
    np.testing.assert_array_equal(with_row, without)


@pytest.mark.parametrize("method", ["one step", "client"])
def test_a_loss_may_use_gradient_checkpointing(method):
    def loss(output, labels):
        return checkpoint(functional.cross_entropy, output, labels, use_reentrant=False)

    dataset = TensorDataset(INPUTS, LABELS)
    np.testing.assert_allclose(train(method, dataset, loss=loss), train(method, dataset), atol=1e-6)


def test_a_task_trains_although_its_metrics_reject_a_held_out_label(caplog):
    task = make_task(
        model=lambda: nn.Linear(3, 3),
        data=lambda _, split: TensorDataset(INPUTS, LABELS if split == "train" else with_label(9)),
        metrics=lambda output, labels: {"loss": functional.cross_entropy(output, labels).item()},
    )
    settings = METHODS["one step"]
    settings = settings.model_copy(update={"metrics": settings.metrics.model_copy(update={"share": "open"})})
    update = trainer(task, settings, deployed=True)(assignment(settings, initial_model(task, settings), is_first=True))
    assert update.metrics == {}
    assert update.difference["weight"].any()
    assert "sent without metrics" in caplog.text


def test_a_compiled_model_is_checked_within_its_graph(caplog):
    layers = nn.Sequential(nn.Embedding(3, 3))
    model = torch.compile(layers, backend="eager", fullgraph=True)
    for _ in range(2):  # the second pass reuses the graph
        with ValueCheck():
            assert torch.equal(model(LABELS), layers(LABELS))
        with pytest.raises(ValueError, match="out of range"), ValueCheck():
            model(with_label(9))
    with nan_instead_of_errors():
        assert model(with_label(9))[ODD_ROW].isnan().all()
    assert "count as 0" in caplog.text
