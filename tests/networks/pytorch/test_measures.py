"""The measures of a script's model agree with scikit-learn and with closed forms, whatever the form of the loss."""

import numpy as np
import pytest
import torch
from sklearn.metrics import log_loss, mean_absolute_error, r2_score, roc_auc_score
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

from fedbucket.comparisons.baselines.networks.rivals import train_rival
from fedbucket.comparisons.baselines.networks.work import Allowance
from fedbucket.networks.pytorch.metrics.calibration import ClassCounts, is_clearly_off, warn_of_class_counts
from fedbucket.networks.pytorch.metrics.held_out import measure_held_out
from fedbucket.networks.pytorch.user_task.task import task_of
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.weights import layout

RANDOM = np.random.default_rng(0)
RISKS = torch.tensor(RANDOM.beta(1, 6, (1100, 1)), dtype=torch.float32)  # more than one batch
EVENTS = (torch.tensor(RANDOM.random((1100, 1))) < RISKS).float()
LABELS = EVENTS[:, 0].long()
BOTH = torch.cat([1 - RISKS, RISKS], dim=1)
AMOUNTS = torch.tensor(RANDOM.lognormal(8, 1, (1100, 1)), dtype=torch.float32)


class Echo(nn.Module):
    """Returns its input, so that a test chooses the outputs."""

    def __init__(self):
        super().__init__()
        self.unused = nn.Parameter(torch.zeros(1))

    def forward(self, outputs):
        return outputs


def measure(outputs, targets, loss):
    own_loss = {} if loss is None else {"loss": loss}
    task = task_of({"model": Echo, "data": print} | own_loss, version="")
    weights = layout.dump({"unused": np.zeros(1, np.float32)}, {})
    measures, notices = measure_held_out(task, weights, TensorDataset(outputs, targets), "cpu")
    return measures, [notice.code for notice in notices]


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("outputs", "targets", "loss"),
    [
        (RISKS.logit(), EVENTS, nn.BCEWithLogitsLoss()),
        (RISKS.logit(), EVENTS, nn.BCEWithLogitsLoss(reduction="sum")),
        (RISKS.logit(), LABELS, lambda out, y: functional.binary_cross_entropy_with_logits(out[:, 0], y.float())),
        (RISKS, EVENTS, nn.BCELoss()),
        (BOTH.log() + 3, LABELS, nn.CrossEntropyLoss()),
        (BOTH.log(), LABELS, functional.nll_loss),
        (BOTH, LABELS, lambda out, y: functional.nll_loss(out.log(), y)),
    ],
)
def test_a_risk_has_the_same_measures_on_every_scale(outputs, targets, loss):
    measures, codes = measure(outputs, targets, loss)
    measures.pop("accuracy", None)
    expected = {
        "auc": roc_auc_score(LABELS, RISKS),
        "predicted_over_observed": float(RISKS.sum() / EVENTS.sum()),
        "loss": log_loss(LABELS, RISKS),
        "loss_of_constant": log_loss(LABELS, EVENTS.mean().expand(1100)),
    }
    assert measures == pytest.approx(expected, rel=1e-4)
    assert codes == []


def test_logits_between_0_and_1_are_not_taken_for_risks():
    measures, codes = measure(RISKS, EVENTS, nn.BCEWithLogitsLoss())
    assert measures["predicted_over_observed"] == pytest.approx(float(RISKS.sigmoid().sum() / EVENTS.sum()))
    assert codes == ["miscalibrated", "no-better-than-constant"]


def test_a_hinge_loss_gives_no_count_of_events():
    measures, _ = measure(RISKS.logit(), EVENTS, lambda out, y: (1 - (2 * y - 1) * out).relu().mean())
    assert set(measures) == {"auc", "loss", "loss_of_constant"}


def test_rows_of_one_class_have_no_auc():
    assert "auc" not in measure(RISKS.logit(), 0 * EVENTS, nn.BCEWithLogitsLoss())[0]


def test_targets_of_another_shape_are_not_broadcast():
    measures, _ = measure(AMOUNTS + 100, AMOUNTS[:, 0], nn.MSELoss())
    variance = AMOUNTS.var(correction=0).item()
    expected = {"loss": 1e4, "loss_of_constant": variance, "mae": 100, "r2": 1 - 1e4 / variance}
    assert measures == pytest.approx(expected, rel=1e-3)


def test_the_constant_suits_the_loss():
    measures, _ = measure(AMOUNTS, AMOUNTS, nn.L1Loss())
    assert measures["loss_of_constant"] == pytest.approx((AMOUNTS - AMOUNTS.median()).abs().mean().item(), rel=1e-3)


@pytest.mark.lengthy
def test_a_mean_and_a_variance_are_not_taken_for_classes():
    targets = AMOUNTS[:20, 0].log()  # this loss cannot be vectorised
    measures, _ = measure(
        BOTH[:20], targets, lambda out, y: functional.gaussian_nll_loss(out[:, 0], y, out[:, 1].exp())
    )
    assert set(measures) == {"loss", "loss_of_constant"}
    assert measures["loss_of_constant"] == pytest.approx((1 + targets.var(correction=0).log().item()) / 2, rel=0.01)


@pytest.mark.lengthy
def test_a_loss_without_a_minimum_has_no_constant():
    assert set(measure(AMOUNTS, AMOUNTS, lambda out, _: out.mean())[0]) == {"loss"}


def test_ignored_labels_do_not_count():
    scores = torch.eye(3).repeat(2, 1)
    labels = torch.tensor([0, 1, 2, 1, -100, -100])
    measures, _ = measure(scores, labels, functional.cross_entropy)
    assert measures["accuracy"] == 0.75
    assert measures["loss"] == pytest.approx(functional.cross_entropy(scores, labels).item())


def fit_rival(build, inputs, targets, seconds=60):
    task = task_of({"model": build, "data": print, "loss": nn.MSELoss()}, version="")
    return train_rival(task, TensorDataset(inputs, targets), Allowance(seconds))


@pytest.mark.lengthy
def test_a_rival_reaches_large_targets():
    module, ran_out_of_time = fit_rival(lambda: nn.Linear(1, 1), RISKS.logit() + 2, AMOUNTS)
    assert module.bias.item() == pytest.approx(AMOUNTS.mean().item(), rel=0.1)
    assert not ran_out_of_time


@pytest.mark.lengthy
def test_a_rival_does_not_learn_noise():
    rows = torch.randn(1200, 31, generator=torch.Generator().manual_seed(0))
    module, _ = fit_rival(
        lambda: nn.Sequential(nn.Linear(30, 64), nn.ReLU(), nn.Linear(64, 1)), rows[:200, 1:], rows[:200, :1]
    )
    assert functional.mse_loss(module(rows[200:, 1:]), rows[200:, :1]) < 1.2  # 1.8 after fitting the noise


def test_a_rival_reports_its_limit_of_work():
    _, ran_out_of_time = fit_rival(lambda: nn.Linear(1, 1), RISKS, RISKS, seconds=0.001)
    assert ran_out_of_time


@pytest.mark.parametrize(
    ("shape", "targets"),
    [((4, 1), torch.ones(4, 1)), ((4,), torch.ones(4)), ((4, 3), torch.ones(4, 3)), ((4, 1), torch.zeros(4).long())],
)
def test_a_forgotten_loss_is_refused(shape, targets):
    with pytest.raises(TaskError, match="loss: is missing"):
        measure(torch.zeros(shape), targets, loss=None)


def test_a_classifier_needs_no_loss():
    measures, _ = measure(torch.zeros(3, 3), torch.arange(3), loss=None)
    assert measures["loss"] == pytest.approx(np.log(3))


@pytest.mark.parametrize(
    ("risk", "events", "is_off"), [(0.8, 950, True), (0.2, 50, True), (0.38, 460, True), (0.5, 530, False)]
)
def test_calibration_is_judged_for_common_outcomes_too(risk, events, is_off):
    targets = (torch.arange(1000)[:, None] < events).float()
    _, codes = measure(torch.full((1000, 1), risk).logit(), targets, nn.BCEWithLogitsLoss())
    assert ("miscalibrated" in codes) == is_off


@pytest.mark.parametrize(("rows", "code"), [(2, "data-remark"), (30, "no-better-than-constant")])
def test_few_examples_do_not_condemn_a_model(rows, code):
    _, codes = measure(torch.zeros(rows, 1), torch.linspace(2, 3, rows)[:, None], nn.MSELoss())
    assert codes == [code]


def draw_classes(classes, rows=1100, seed=0):
    """Return logits, and labels for which they are calibrated."""
    generator = torch.Generator().manual_seed(seed)
    logits = torch.randn(rows, classes, generator=generator)
    return logits, torch.multinomial(logits.softmax(1), 1, generator=generator)[:, 0]


@pytest.mark.lengthy
@pytest.mark.parametrize("loss", [None, nn.CrossEntropyLoss(reduction="sum"), nn.NLLLoss()])
@pytest.mark.parametrize(
    ("scale", "shift", "is_off"),
    [(1, 0, False), (3, 0, True), (0.3, 0, True), (1, -0.7, True)],
    ids=["calibrated", "overconfident", "underconfident", "neglected class"],
)
def test_calibration_is_judged_for_many_classes(loss, scale, shift, is_off):
    logits, labels = draw_classes(4)
    outputs = scale * logits + torch.tensor([0, 0, 0, shift])
    _, codes = measure(outputs.log_softmax(1), labels, loss)
    assert ("miscalibrated" in codes) == is_off


def test_chance_among_many_classes_is_no_miscalibration():
    assert not is_clearly_off(100, 140, rows=10_000, comparisons=100)
    assert is_clearly_off(100, 140, rows=10_000)


@pytest.mark.lengthy
def test_margins_are_not_taken_for_logits():
    logits, labels = draw_classes(4)
    assert "miscalibrated" not in measure(3 * logits, labels, nn.MultiMarginLoss())[1]


def test_a_loss_that_is_always_zero_is_withheld():
    measures, codes = measure(AMOUNTS, AMOUNTS, nn.CrossEntropyLoss())
    assert measures == {}
    assert codes == ["withheld"]


def test_the_warning_names_the_class_with_the_worst_ratio():
    counts = ClassCounts(torch.tensor([900.0, 80, 20]), torch.tensor([800, 120, 80]), confidence=900, correct=800)
    (notice,) = warn_of_class_counts([counts])
    assert "20 rows of class 2 where 80 occurred" in notice.detail
    assert "right on 900 of 1,000 rows, but is right on 800" in notice.detail


def test_ignored_labels_do_not_weight_their_batch():
    logits, labels = draw_classes(4)
    labels[1:200] = -100
    measures, _ = measure(logits, labels, nn.CrossEntropyLoss())
    assert measures["loss"] == pytest.approx(functional.cross_entropy(logits, labels).item(), rel=1e-5)


def test_a_batch_without_labels_does_not_hide_miscalibration():
    logits, labels = draw_classes(4, rows=3300)
    labels[1100:] = -100
    assert "miscalibrated" in measure(3 * logits, labels, loss=None)[1]


@pytest.mark.lengthy
@pytest.mark.parametrize("loss", [nn.MSELoss(), nn.L1Loss(), nn.HuberLoss()])
@pytest.mark.parametrize("targets", [AMOUNTS, AMOUNTS[:, 0], torch.cat([AMOUNTS, RISKS], dim=1), AMOUNTS + 1e8])
def test_a_regression_has_r2_and_its_absolute_error(loss, targets):
    outputs = (0.7 * targets + 0.3 * targets.roll(1, dims=0)).reshape(1100, -1)
    measures, _ = measure(outputs, targets, loss)
    assert measures["r2"] == pytest.approx(r2_score(targets.double(), outputs.double()))
    assert measures["mae"] == pytest.approx(mean_absolute_error(targets.double(), outputs.double()))


@pytest.mark.parametrize("loss", [nn.PoissonNLLLoss(), lambda out, y: (out - y.log()).square().mean()])
def test_outputs_in_other_units_have_no_r2(loss):
    measures, _ = measure(AMOUNTS.log() + 0.1, AMOUNTS, loss)
    assert measures.keys().isdisjoint({"r2", "mae"})


def test_padding_that_the_loss_ignores_is_no_error():
    measures, _ = measure(AMOUNTS + 100, AMOUNTS * EVENTS, lambda out, y: ((out - y).square() * (y > 0)).mean())
    assert measures["mae"] == pytest.approx(100)


def test_equal_targets_have_no_r2():
    measures, _ = measure(RISKS, torch.full((1100, 1), 0.3), nn.MSELoss())
    assert measures.keys() & {"r2", "mae"} == {"mae"}


@pytest.mark.parametrize(("to_output", "loss"), [(torch.logit, nn.BCEWithLogitsLoss()), (torch.clone, nn.BCELoss())])
def test_each_label_has_its_auc_and_ratio(to_output, loss):
    risks = torch.cat([RISKS, RISKS.flip(0) / 3, RISKS / 1000], dim=1)
    measures, codes = measure(to_output(risks), torch.cat([EVENTS, EVENTS, 0 * EVENTS], dim=1), loss)
    areas = [roc_auc_score(EVENTS, risks[:, label]) for label in (0, 1)]
    assert [measures["auc_label_0"], measures["auc_label_1"]] == pytest.approx(areas)
    assert measures["auc"] == pytest.approx(np.mean(areas))
    assert measures["predicted_over_observed_label_1"] == pytest.approx((RISKS.sum() / 3 / EVENTS.sum()).item())
    assert "auc_label_2" not in measures
    assert codes.count("miscalibrated") == 1


def test_one_hot_classes_are_no_labels():
    measures, _ = measure(BOTH.log(), torch.cat([1 - EVENTS, EVENTS], dim=1), nn.CrossEntropyLoss())
    assert "auc_label_0" not in measures
