"""What one model gains over another: on the same rows, and no more of it called certain than is."""

from pathlib import Path

import numpy as np
import pytest
import torch
from scipy.stats import ttest_1samp
from torch.utils.data import TensorDataset

from fedbucket.learners.neural.assessment.scoring import score, score_constant
from fedbucket.learners.neural.task import Task
from fedbucket.learners.results.scores import Scores, average, gains, is_error
from tests.support.neural.task_file import task

AUC = """
    from sklearn.metrics import roc_auc_score

    def metrics(output, target):
        if len(set(target.tolist())) == 1:
            raise ValueError("only one class")
        return {"auc": roc_auc_score(target, output[:, 1])}
"""
REGRESSION = """
    def model():
        return torch.nn.Linear(1, 1)

    def metrics(output, target):
        error = output.squeeze(1) - target
        return {"mae": error.abs().mean().item(), "r2": 1 - (error**2).mean().item() / target.var(correction=0).item()}
"""


@pytest.fixture
def classes(tmp_path: Path) -> Task:
    return task(tmp_path)


def scored(used: Task, answers: torch.Tensor, targets: torch.Tensor) -> Scores:
    """Return the scores of a model that gives these answers."""
    outputs = torch.nn.functional.one_hot(answers, 3).float()
    return score(used, torch.nn.Identity(), TensorDataset(outputs, targets))


@pytest.mark.lengthy
@pytest.mark.parametrize("rows", [20, 200])
def test_of_two_equally_good_models_one_is_called_better_once_in_twenty_times_at_most(classes: Task, rows: int):
    draw = torch.Generator().manual_seed(0)
    called = 0
    trials = 100
    for _ in range(trials):
        targets = torch.randint(3, (rows,), generator=draw)
        both = torch.rand(rows, generator=draw) < 0.7  # what both get right, as models of one task do
        one, other = (
            torch.where(both | (torch.rand(rows, generator=draw) < 0.4), targets, (targets + 1) % 3) for _ in range(2)
        )
        gain = gains(scored(classes, one, targets), scored(classes, other, targets))["accuracy"]
        assert gain.low is not None
        assert gain.high is not None
        called += not gain.low <= 0 <= gain.high
    assert called / trials <= 0.07


def test_what_both_models_get_wrong_does_not_blur_the_difference(classes: Task):
    targets = torch.arange(300) % 3
    worse = torch.where(torch.arange(300) < 100, (targets + 1) % 3, targets)
    better = torch.where(torch.arange(300) < 80, (targets + 1) % 3, targets)
    gain = gains(scored(classes, better, targets), scored(classes, worse, targets))["accuracy"]
    assert gain.gain == pytest.approx(20 / 300)
    assert gain.low is not None
    assert 0.02 < gain.low < 0.05  # apart, each accuracy is known to 5 points


def test_two_models_that_answer_alike_on_few_rows_are_not_known_to_be_equal(classes: Task):
    targets = torch.arange(10) % 3
    gain = gains(scored(classes, targets, targets), scored(classes, targets, targets))["accuracy"]
    assert gain.high is not None
    assert gain.high > 0.1


@pytest.mark.parametrize("other", [1.0, 0.7])
def test_a_difference_that_no_group_changes_has_no_interval(other):
    one, two = (Scores(rows=9, metrics={"auc": auc}, partial=({"auc": auc},) * 9) for auc in (1.0, other))
    gain = gains(one, two)["auc"]
    assert gain.gain == 1 - other
    assert gain.low is None
    assert gain.high is None


def test_of_one_row_there_is_a_difference_and_no_interval(classes: Task):
    targets = torch.tensor([1])
    gain = gains(scored(classes, targets, targets), scored(classes, targets + 1, targets))["accuracy"]
    assert gain.gain == 1.0
    assert gain.low is None
    assert gain.high is None


def test_a_metric_that_parts_of_the_rows_lack_has_a_value_and_no_interval(tmp_path: Path):
    used = task(tmp_path, AUC)
    found = scored(used, torch.tensor([0, 0, 1]), torch.tensor([0, 0, 1]))
    assert found.metrics == {"auc": 1.0}
    assert found.partial == ()


def test_the_mean_of_several_models_keeps_the_rows_paired(classes: Task):
    targets = torch.arange(60) % 3
    one = scored(classes, targets, targets)
    other = scored(classes, (targets + 1) % 3, targets)
    both = average([one, other])
    assert both.metrics == {"accuracy": 0.5}
    assert len(both.partial) == len(one.partial)
    assert gains(both, both)["accuracy"].gain == 0


@pytest.mark.parametrize(("metric", "error"), [("mae", True), ("log_loss", True), ("Mean error", True), ("r2", False)])
def test_a_metrics_name_says_whether_less_is_better(metric: str, error: bool):
    assert is_error(metric) == error
    assert not is_error(f"neg_{metric}")


def test_less_of_an_error_is_a_gain():
    better, worse = (Scores(rows=5, metrics={"mae": error, "r2": 1 - error}) for error in (0.25, 0.75))
    assert {name: found.gain for name, found in gains(better, worse).items()} == {"mae": 0.5, "r2": 0.5}


def test_the_constant_answer_of_classes_is_the_majoritys_of_the_rows_that_were_trained_on(classes: Task):
    trained = TensorDataset(torch.zeros(5, 2), torch.tensor([2, 2, 0, 1, 2]))
    tested = TensorDataset(torch.zeros(4, 2), torch.tensor([0, 0, 0, 2]))
    found = score_constant(classes, classes.model(0), trained, tested)
    assert found.answer == "majority class"
    assert found.metrics == {"accuracy": 0.25}
    assert found.rows == 4


def test_the_constant_answer_of_numbers_is_their_mean(tmp_path: Path):
    used = task(tmp_path, REGRESSION)
    rows = TensorDataset(torch.zeros(4, 1), torch.tensor([1.0, 2.0, 3.0, 6.0]))
    found = score_constant(used, used.model(0), rows, rows)
    assert found.answer == "mean"
    assert found.metrics == pytest.approx({"mae": 1.5, "r2": 0.0})


def test_one_output_for_yes_or_no_gets_a_logit(tmp_path: Path):
    used = task(
        tmp_path, "def metrics(output, target): return {'accuracy': ((output[:, 0] > 0) == target).double().mean()}"
    )
    inputs = torch.tensor([[-5.0, 0.0], [5.0, 0.0], [5.0, 0.0]])
    rows = TensorDataset(inputs, torch.tensor([0.0, 0.0, 1.0]))
    found = score_constant(used, torch.nn.Linear(2, 1), rows, rows)
    assert found.answer == "majority class"
    assert found.metrics == pytest.approx({"accuracy": 2 / 3})


@pytest.mark.parametrize("counts", [torch.tensor([1.0, 2.0, 6.0]), torch.tensor([1, 2, 6])], ids=["floats", "integers"])
def test_the_mean_is_put_as_the_loss_takes_it(tmp_path: Path, counts: torch.Tensor):
    used = task(
        tmp_path,
        """
        def loss(output, target): return torch.nn.functional.poisson_nll_loss(output[:, 0], target.float())
        def metrics(output, target): return {"mae": (output[:, 0].exp() - target).abs().mean()}
        """,
    )
    rows = TensorDataset(torch.zeros(3, 2), counts)
    found = score_constant(used, torch.nn.Linear(2, 1), rows, rows)
    assert found.metrics == pytest.approx({"mae": 2.0})


@pytest.mark.parametrize("groups", [2, 3, 4, 5, 6, 7, 20, 60])
def test_of_a_mean_the_interval_is_that_of_students_t(groups: int):
    values = np.random.default_rng(0).normal(size=groups)
    parts = tuple({"score": float(np.delete(values, out).mean())} for out in range(groups))
    none = Scores(rows=groups, metrics={"score": 0.0}, partial=({"score": 0.0},) * groups)
    gain = gains(Scores(rows=groups, metrics={"score": float(values.mean())}, partial=parts), none)["score"]
    expected = ttest_1samp(values, 0).confidence_interval(0.95)
    assert (gain.low, gain.high) == pytest.approx((expected.low, expected.high), abs=1e-4)
