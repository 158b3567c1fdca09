"""The preflight refuses tasks that would waste their privacy budget, and passes sound tasks.

In the privacy modes "dp-sgd" and "example", every batch is a single row. A loss then cannot compare rows, and class
weights cancel if the loss divides by their sum. The modes "client" and "none" use ordinary batches.
"""

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

from fedbucket.networks.pytorch.model_weights.first_model import initial_model
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.weights import layout
from tests.support.neural.tasks import assignment, final_metrics, make_task, separable, study, trainer

X, Y = separable()
WEIGHTS = torch.tensor([1.0, 19.0])  # class weights that balance a prevalence of 5%


def cox(output, target):
    """Return the negative Cox partial log-likelihood, which compares each row with the other rows of its batch."""
    risk = output[:, 0]
    time = target[:, 0]
    event = target[:, 1] == 1
    is_at_risk = time[None] >= time[:, None]
    log_denominator = (is_at_risk * risk.exp()).sum(1).log()
    return -((risk - log_denominator) * event).mean()


def cross_entropy_plus_cox(output, target):
    logits, risks = output
    events = target[:, 1].long()
    return functional.cross_entropy(logits, events) + cox(risks, target)


def contrastive(output, _):
    first_views = output[:, :1]
    second_views = output[:, 1:]
    similarities = first_views @ second_views.T
    matching_rows = torch.arange(len(output))
    return functional.cross_entropy(similarities, matching_rows)


def weighted_by_hand(output, target):
    row_losses = functional.cross_entropy(output, target, reduction="none")
    row_weights = WEIGHTS[target]
    return (row_losses * row_weights).sum() / row_weights.sum()


class Centre(nn.Linear):
    """Keeps a running mean in a frozen parameter, where it should use a buffer."""

    def __init__(self):
        super().__init__(4, 2)
        self.mean = nn.Parameter(torch.zeros(4), requires_grad=False)

    def forward(self, x):
        if self.training:
            self.mean.lerp_(x.mean(0), 0.3)
        return super().forward(x - self.mean)


class Lightning(nn.Linear):
    def training_step(self, batch, index):
        return self(batch[0]).sum()


class Heads(nn.Linear):
    def forward(self, x):
        return super().forward(x).split([2, 1], dim=1)


def linear_task(targets=Y, inputs=X, **functions):
    defaults = {"model": lambda: nn.Linear(4, 2), "data": lambda *_: TensorDataset(inputs, targets)}
    return make_task(**defaults | functions)


def first_round(task, settings, model=None):
    """Train as a deployed client does before its privacy ledger is first charged."""
    training = trainer(task, settings, deployed=True)
    model = model or initial_model(task, settings)
    return training(assignment(settings, model, 0, is_first=True))


TIMES = torch.stack([X[:, 0].exp(), Y.float()], 1)  # survival targets: the time, and whether the event occurred
# Each entry has a task, a privacy mode and a pattern of the expected error message.
REFUSED = {
    "cox": (linear_task(TIMES, loss=cox), "dp-sgd", "compare rows"),
    "contrastive": (linear_task(loss=contrastive), "example", "compare rows"),
    "cox as a second head": (
        linear_task(TIMES, model=lambda: Heads(4, 3), loss=cross_entropy_plus_cox),
        "dp-sgd",
        "compare rows",
    ),
    "class weights": (linear_task(loss=nn.CrossEntropyLoss(WEIGHTS)), "dp-sgd", "class weights.*logit adjustment"),
    "class weights by hand": (linear_task(loss=weighted_by_hand), "example", "class weights"),
    "a frozen weight that moves": (linear_task(model=Centre), "none", "frozen weight mean.*register_buffer"),
    "training_step": (linear_task(model=lambda: Lightning(4, 2)), "none", "training_step.*never calls"),
}


@pytest.mark.parametrize("fault", REFUSED)
def test_task_faults_fail_the_check_and_the_first_round(fault):
    task, privacy, message = REFUSED[fault]
    with pytest.raises(TaskError, match=message):
        trainer(task, study(privacy)).run_preflight(study(privacy))
    with pytest.raises(TaskError, match=message):
        first_round(task, study(privacy))


def weighted_binary_loss(output, target):
    loss = nn.BCEWithLogitsLoss(pos_weight=torch.tensor(9.0))
    return loss(output[:, 0], target)


# Each entry has the targets and a loss that the preflight accepts.
SOUND = {
    "sum": (Y, nn.CrossEntropyLoss(reduction="sum")),
    "smoothing": (Y, nn.CrossEntropyLoss(label_smoothing=0.1)),
    "an ignored class": (Y, nn.CrossEntropyLoss(ignore_index=-1)),
    "equal weights": (Y, nn.CrossEntropyLoss(torch.full((2,), 3.0))),
    "pos_weight": (Y.float(), weighted_binary_loss),  # this loss does not divide by the sum of its weights
    "root mean square": (X[:, 0], lambda output, target: functional.mse_loss(output[:, 0], target).sqrt()),
    "hinge": (Y, nn.MultiMarginLoss()),
    "an unused output": (X[:, 0], lambda output, target: functional.l1_loss(output[:, 0], target)),
}


@pytest.mark.lengthy
@pytest.mark.filterwarnings("ignore:There is a performance drop")
@pytest.mark.parametrize("loss", SOUND)
def test_a_loss_that_works_on_single_rows_passes(loss):
    targets, function = SOUND[loss]
    settings = study("dp-sgd")
    training = trainer(linear_task(targets, loss=function), settings)
    assert training.run_preflight(settings).notes == []


@pytest.mark.parametrize("privacy", ["none", "client"])
@pytest.mark.parametrize("fault", ["cox", "class weights"])
def test_batch_losses_pass_without_example_level_dp(fault, privacy):
    task, _, _ = REFUSED[fault]
    assert trainer(task, study(privacy)).run_preflight(study(privacy)).notes == []


@pytest.mark.parametrize("value", [0.0, 1e30])
def test_preflight_ignores_the_parents_weights(value):
    settings = study("dp-sgd")
    sound = linear_task(loss=nn.CrossEntropyLoss())
    weighted = linear_task(loss=nn.CrossEntropyLoss(WEIGHTS))
    weights = layout.load(initial_model(sound, settings))
    hostile = layout.dump({name: np.full_like(array, value) for name, array in weights.items()}, {})
    assert first_round(sound, settings, hostile).difference
    with pytest.raises(TaskError, match="class weights"):
        first_round(weighted, settings, hostile)


def lazy_tokens(*_):
    """Return rows of two tokens. All but the first 10 have the token 5, which is outside an embedding of size 5."""
    rows = []
    for index in range(96):
        label = index % 2
        second_token = 4 if index < 10 else 5
        rows.append((torch.tensor([label, second_token]), label))
    return rows


NAN = torch.where(torch.arange(96)[:, None] < 10, X, torch.nan)  # all but the first 10 rows are NaN
# Faults that can depend on the data, in the same format as REFUSED.
DATA_FAULTS = {
    "NaN": (linear_task(inputs=NAN), "dp-sgd", "count as 0"),
    "NaN, unit client": (linear_task(inputs=NAN), "client", "count as 0"),
    "index": (
        linear_task(model=lambda: nn.Sequential(nn.Embedding(5, 1), nn.Flatten()), data=lazy_tokens),
        "dp-sgd",
        "count as 0.*embedding",
    ),
    "train()": (linear_task(train=lambda *_: None), "client", "changed no weight"),
}


@pytest.mark.parametrize("fault", DATA_FAULTS)
def test_data_faults_fail_the_check_but_no_round(fault):
    """A round must not fail because of a row's values, since the coordinator would see the failure."""
    task, privacy, message = DATA_FAULTS[fault]
    with pytest.raises(TaskError, match=message):
        trainer(task, study(privacy)).run_preflight(study(privacy))
    assert first_round(task, study(privacy)).difference


def test_a_train_function_that_changes_frozen_weights_is_refused():
    task = linear_task(model=Centre, train=lambda model, *_: model.train()(X))
    with pytest.raises(TaskError, match="frozen weight mean"):
        trainer(task, study("none")).run_preflight(study("none"))


def test_training_step_with_a_custom_loss_gets_a_note():
    task = linear_task(model=lambda: Lightning(4, 2), loss=nn.CrossEntropyLoss())
    (note,) = trainer(task, study("none")).run_preflight(study("none")).notes
    assert "training_step" in note


@pytest.mark.lengthy
def test_logit_adjustment_beats_class_weights_under_clipping():
    generator = torch.Generator().manual_seed(0)
    labels = (torch.rand(2000, generator=generator) < 0.05).long()
    inputs = torch.randn(2000, 4, generator=generator) + 0.8 * labels[:, None]
    log_prevalences = torch.tensor([0.95, 0.05]).log()
    losses = {
        "adjusted": lambda logits, classes: functional.cross_entropy(logits + log_prevalences, classes),
        "weighted": lambda logits, classes: (
            functional.cross_entropy(logits, classes, reduction="none") * WEIGHTS[classes]
        ).mean(),
    }

    def recalls(output, target):
        hits = (output.argmax(1) == target).float()
        return {"0": hits[target == 0].mean(), "1": hits[target == 1].mean()}

    settings = study("dp-sgd", 2000, rounds=10)
    recall_by_loss = {
        name: final_metrics(linear_task(labels, inputs, loss=loss, metrics=recalls), settings)
        for name, loss in losses.items()
    }
    assert min(recall_by_loss["adjusted"].values()) > 0.55
    assert recall_by_loss["weighted"]["1"] < 0.2
