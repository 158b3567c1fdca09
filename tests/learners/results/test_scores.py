"""Paired comparisons of two models, their confidence intervals, and constant baselines.

The intervals come from a jackknife: `Scores.partial` holds the metrics with each group of rows left out in turn.
"""

from pathlib import Path

import numpy as np
import pytest
import torch
from scipy.stats import ttest_1samp
from torch.utils.data import TensorDataset

from fedbucket.learners.results.scores import Scores, average, gains, has_known_direction, is_error
from fedbucket.networks.pytorch.metrics.all_scores import score_constant
from fedbucket.networks.pytorch.metrics.scoring import score
from fedbucket.networks.pytorch.user_task.task import Task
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
def classifier_task(tmp_path: Path) -> Task:
    """Return a classification task with three classes."""
    return task(tmp_path)


def wrong_answers(targets: torch.Tensor) -> torch.Tensor:
    return (targets + 1) % 3


def score_answers(scoring_task: Task, answers: torch.Tensor, targets: torch.Tensor) -> Scores:
    """Return the scores of a model that gives these answers."""
    outputs = torch.nn.functional.one_hot(answers, 3).float()
    return score(scoring_task, torch.nn.Identity(), TensorDataset(outputs, targets))


def accuracy_gain(scoring_task: Task, answers: torch.Tensor, baseline_answers: torch.Tensor, targets: torch.Tensor):
    """Return the gain in accuracy of `answers` over `baseline_answers`, with its interval."""
    scores = score_answers(scoring_task, answers, targets)
    baseline_scores = score_answers(scoring_task, baseline_answers, targets)
    return gains(scores, baseline_scores)["accuracy"]


@pytest.mark.lengthy
@pytest.mark.parametrize("rows", [20, 200])
def test_equal_models_rarely_differ_significantly(classifier_task: Task, rows: int):
    generator = torch.Generator().manual_seed(0)
    false_positives = 0
    trials = 100
    for _ in range(trials):
        targets = torch.randint(3, (rows,), generator=generator)
        both_correct = torch.rand(rows, generator=generator) < 0.7  # models of one task have correlated errors
        one_correct = both_correct | (torch.rand(rows, generator=generator) < 0.4)
        other_correct = both_correct | (torch.rand(rows, generator=generator) < 0.4)
        one = torch.where(one_correct, targets, wrong_answers(targets))
        other = torch.where(other_correct, targets, wrong_answers(targets))
        gain = accuracy_gain(classifier_task, one, other, targets)
        assert gain.low is not None
        assert gain.high is not None
        if not gain.low <= 0 <= gain.high:
            false_positives += 1
    assert false_positives / trials <= 0.07


def test_shared_errors_do_not_widen_the_interval(classifier_task: Task):
    targets = torch.arange(300) % 3
    worse = torch.where(torch.arange(300) < 100, wrong_answers(targets), targets)
    better = torch.where(torch.arange(300) < 80, wrong_answers(targets), targets)
    gain = accuracy_gain(classifier_task, better, worse, targets)
    assert gain.gain == pytest.approx(20 / 300)
    assert gain.low is not None
    assert 0.02 < gain.low < 0.05  # without pairing, each accuracy alone would have a margin of 5 percentage points


def test_agreement_on_few_rows_leaves_a_wide_interval(classifier_task: Task):
    """Unlike other metrics, accuracy gets extra variance, as if the models had disagreed on one more row."""
    targets = torch.arange(10) % 3
    gain = accuracy_gain(classifier_task, targets, targets, targets)
    assert gain.high is not None
    assert gain.high > 0.1


@pytest.mark.parametrize("other", [1.0, 0.7])
def test_a_difference_that_no_group_changes_has_no_interval(other):
    one, two = (Scores(rows=9, metrics={"auc": auc}, partial=({"auc": auc},) * 9) for auc in (1.0, other))
    gain = gains(one, two)["auc"]
    assert gain.gain == 1 - other
    assert gain.low is None
    assert gain.high is None


def test_single_row_gives_no_interval(classifier_task: Task):
    targets = torch.tensor([1])
    gain = accuracy_gain(classifier_task, targets, wrong_answers(targets), targets)
    assert gain.gain == 1.0
    assert gain.low is None
    assert gain.high is None


def test_metric_undefined_on_a_subset_has_no_interval(tmp_path: Path):
    auc_task = task(tmp_path, AUC)
    scores = score_answers(auc_task, torch.tensor([0, 0, 1]), torch.tensor([0, 0, 1]))
    assert scores.metrics == {"auc": 1.0}
    assert scores.partial == ()  # leaving out the last row leaves one class, for which the AUC raises


def test_the_mean_of_several_models_keeps_the_rows_paired(classifier_task: Task):
    targets = torch.arange(60) % 3
    one = score_answers(classifier_task, targets, targets)
    other = score_answers(classifier_task, wrong_answers(targets), targets)
    both = average([one, other])
    assert both.metrics == {"accuracy": 0.5}
    assert len(both.partial) == len(one.partial)
    assert gains(both, both)["accuracy"].gain == 0


@pytest.mark.parametrize(("metric", "error"), [("mae", True), ("log_loss", True), ("Mean error", True), ("r2", False)])
def test_error_metrics_are_recognised_by_name(metric: str, error: bool):
    assert is_error(metric) == error
    assert not is_error(f"neg_{metric}")


def test_lower_error_is_a_gain():
    better, worse = (Scores(rows=5, metrics={"mae": error, "r2": 1 - error}) for error in (0.25, 0.75))
    assert {name: difference.gain for name, difference in gains(better, worse).items()} == {"mae": 0.5, "r2": 0.5}


def test_constant_classifier_uses_the_training_majority(classifier_task: Task):
    training_rows = TensorDataset(torch.zeros(5, 2), torch.tensor([2, 2, 0, 1, 2]))
    test_rows = TensorDataset(torch.zeros(4, 2), torch.tensor([0, 0, 0, 2]))
    scores = score_constant(classifier_task, classifier_task.model(seed=0), training_rows, test_rows)
    assert scores.answer == "majority class"
    assert scores.metrics == {"accuracy": 0.25}
    assert scores.rows == 4


def test_constant_regressor_predicts_the_mean(tmp_path: Path):
    regression_task = task(tmp_path, REGRESSION)
    rows = TensorDataset(torch.zeros(4, 1), torch.tensor([1.0, 2.0, 3.0, 6.0]))
    scores = score_constant(regression_task, regression_task.model(seed=0), rows, rows)
    assert scores.answer == "mean"
    assert scores.metrics == pytest.approx({"mae": 1.5, "r2": 0.0})


def test_constant_for_integer_counts_is_their_mean(tmp_path: Path):
    count_task = task(tmp_path, "def metrics(output, target): return {'mae': (output[:, 0] - target).abs().mean()}")
    rows = TensorDataset(torch.full((3, 1), 5.0), torch.tensor([1, 2, 6]))
    scores = score_constant(count_task, torch.nn.Identity(), rows, rows)
    assert scores.answer == "mean"
    assert scores.metrics == pytest.approx({"mae": 2.0})


def test_constant_for_one_binary_output_is_a_logit(tmp_path: Path):
    binary_task = task(
        tmp_path, "def metrics(output, target): return {'accuracy': ((output[:, 0] > 0) == target).double().mean()}"
    )
    inputs = torch.tensor([[-5.0, 0.0], [5.0, 0.0], [5.0, 0.0]])
    rows = TensorDataset(inputs, torch.tensor([0.0, 0.0, 1.0]))
    scores = score_constant(binary_task, torch.nn.Linear(2, 1), rows, rows)
    assert scores.answer == "majority class"
    assert scores.metrics == pytest.approx({"accuracy": 2 / 3})


@pytest.mark.parametrize("counts", [torch.tensor([1.0, 2.0, 6.0]), torch.tensor([1, 2, 6])], ids=["floats", "integers"])
def test_constant_is_on_the_scale_of_the_loss(tmp_path: Path, counts: torch.Tensor):
    poisson_task = task(
        tmp_path,
        """
        def loss(output, target): return torch.nn.functional.poisson_nll_loss(output[:, 0], target.float())
        def metrics(output, target): return {"mae": (output[:, 0].exp() - target).abs().mean()}
        """,
    )
    rows = TensorDataset(torch.zeros(3, 2), counts)
    scores = score_constant(poisson_task, torch.nn.Linear(2, 1), rows, rows)
    # The best constant is the logarithm of the mean count 3, which misses the counts by 2, 1 and 3.
    assert scores.metrics == pytest.approx({"mae": 2.0})


@pytest.mark.parametrize("groups", [2, 3, 4, 5, 6, 7, 20, 60])
def test_interval_of_a_mean_matches_students_t(groups: int):
    values = np.random.default_rng(0).normal(size=groups)
    leave_one_out_means = [np.delete(values, omitted).mean() for omitted in range(groups)]
    jackknife_scores = tuple({"score": float(mean)} for mean in leave_one_out_means)
    zero_scores = Scores(rows=groups, metrics={"score": 0.0}, partial=({"score": 0.0},) * groups)
    scores = Scores(rows=groups, metrics={"score": float(values.mean())}, partial=jackknife_scores)
    gain = gains(scores, zero_scores)["score"]
    expected = ttest_1samp(values, 0).confidence_interval(0.95)
    assert (gain.low, gain.high) == pytest.approx((expected.low, expected.high), abs=1e-4)


@pytest.mark.parametrize(
    "metric", ["negative_log_likelihood", "false_negative_rate", "FalsePositives", "misclassification", "fpr", "hd95"]
)
def test_likelihood_losses_and_false_rates_are_errors(metric):
    assert is_error(metric)


def test_only_a_familiar_name_has_a_direction():
    known = ["auc", "accuracy", "loss", "macro_F1", "mIoU", "hd95", "neg_log_loss", "BinaryAUROC", "top-5", "my_score"]
    unknown = ["regret", "spread", "aucGap", "auc_gap", "1-dice", "neg_accuracy", "brier_skill"]
    assert list(filter(has_known_direction, known + unknown)) == known


def test_constant_of_a_task_minimises_its_loss(tmp_path: Path):
    median_task = task(
        tmp_path,
        """
        def loss(output, target): return (output[:, 0] - target).abs().mean()
        def metrics(output, target): return {"mae": loss(output, target)}
        """,
    )
    rows = TensorDataset(torch.zeros(3, 2), torch.tensor([1.0, 2.0, 31.0]))
    scores = score_constant(median_task, torch.nn.Linear(2, 1), rows, rows)
    assert scores.metrics["mae"] == pytest.approx(10, abs=0.01)  # the median's error; the mean's is 13.1
    assert scores.answer == "constant"
