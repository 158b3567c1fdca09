"""A figure that cannot be computed is left out and named. No other number takes its place."""

import math

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

import fedbucket
from fedbucket.networks.pytorch.metrics.all_scores import score_best_constant, score_module, score_task
from fedbucket.networks.pytorch.metrics.held_out import measure_module
from fedbucket.networks.pytorch.metrics.omissions import collect_omissions
from fedbucket.networks.pytorch.user_task.task import task_of
from tests.support.federations.connected import run_successfully
from tests.support.neural.script_site import FEDAVG, ScriptSite, build_network, collect_warnings, draw_classes

ROWS = 60
INPUTS, LABELS = draw_classes(ROWS)


def make_task(**functions):
    return task_of({"model": build_network, "data": lambda *_: None, **functions}, version="")


def without_gradient(loss):
    """Return a loss that can be measured, but fails on the made-up values that are differentiated."""

    def measure(output, target):
        if output.requires_grad:
            raise ValueError("no gradient here")
        return loss(output, target)

    return measure


def weighted_loss(output, target):
    return functional.cross_entropy(output, target, weight=torch.tensor([1.0, 10.0, 1.0])[: output.shape[1]])


def measure(loss, outputs, targets):
    measures, notices = measure_module(
        make_task(loss=loss), build_network(outputs), TensorDataset(INPUTS, targets), "cpu"
    )
    return measures, " ".join(str(notice) for notice in notices if notice.code == "withheld")


def test_the_classes_shares_do_not_replace_the_best_constant():
    measures, text = measure(without_gradient(weighted_loss), 3, LABELS)
    assert "loss_of_constant" not in measures
    assert "loss_of_constant" in text
    assert "no gradient here" in text


def test_a_rehearsals_constant_gets_no_other_loss():
    task = make_task(loss=without_gradient(weighted_loss))
    with collect_omissions() as notices:
        scores = score_best_constant(task, build_network(), TensorDataset(INPUTS, LABELS))
    assert scores.metrics.keys() == {"accuracy"}
    assert "loss_of_constant" in notices[0].sentence


def test_an_untested_calibration_is_named():
    measures, text = measure(without_gradient(weighted_loss), 2, (LABELS == 2).long())
    assert "predicted_over_observed" not in measures
    assert "predicted_over_observed" in text


def test_missing_errors_are_named():
    measures, text = measure(without_gradient(functional.mse_loss), 4, INPUTS)
    assert "r2" not in measures
    assert "r2 and mae" in text


def test_missing_labels_are_named():
    def loss(output, target):
        assert target.min() < target.max()
        return functional.binary_cross_entropy_with_logits(output, target)

    measures, text = measure(loss, 3, functional.one_hot(LABELS).float())
    assert "auc" not in measures
    assert "auc" in text


def test_a_loss_that_rejects_some_made_up_values_gives_no_warning():
    model = nn.Sequential(build_network(1), nn.Sigmoid())
    dataset = TensorDataset(INPUTS, (LABELS == 2).float()[:, None])
    measures, notices = measure_module(make_task(loss=nn.BCELoss()), model, dataset, "cpu")
    assert {"loss_of_constant", "predicted_over_observed"} <= measures.keys()
    assert [notice for notice in notices if notice.code == "withheld"] == []


def percent_correct(output, target):
    assert output.std(dim=0).max() > 1e-6, "a constant"
    return {"accuracy": 100 * (output.argmax(dim=1) == target).float().mean()}


def test_a_measure_does_not_replace_a_failed_metric_of_its_name():
    with collect_omissions() as notices:
        scores = score_best_constant(make_task(metrics=percent_correct), build_network(), TensorDataset(INPUTS, LABELS))
    assert "accuracy" not in scores.metrics
    assert "a constant" in notices[0].detail


def test_a_measure_does_not_replace_an_undefined_metric_of_its_name():
    task = make_task(metrics=lambda *_: {"accuracy": math.nan})
    with collect_omissions() as notices:
        scores = score_module(task, build_network(), TensorDataset(INPUTS, LABELS))
    assert "accuracy" not in scores.metrics
    assert all("accuracy" not in replicate for replicate in scores.partial)
    assert "accuracy" in notices[0].sentence


def test_a_missing_loss_of_masks_is_named():
    def loss(*_):
        raise ValueError("only crops")

    images = torch.randn(4, 1, 6, 6)
    with collect_omissions() as notices:
        scores = score_task(make_task(loss=loss), nn.Conv2d(1, 2, 1), TensorDataset(images, (images[:, 0] > 0).long()))
    assert "loss" not in scores.metrics
    assert "only crops" in notices[0].detail


@pytest.mark.lengthy
def test_evaluate_names_an_undefined_metric(tmp_path):
    site = ScriptSite(tmp_path, build_network(), ROWS, **FEDAVG)
    site.train(build_network(), (INPUTS, LABELS))
    with collect_warnings() as texts:
        measures = site.client.evaluate(build_network(), (INPUTS, LABELS), metrics=lambda *_: {"accuracy": math.nan})
    assert measures.keys() == {"loss", "loss_of_constant"}
    assert sum("Could not compute accuracy" in text for text in texts) == 1


@pytest.mark.lengthy
def test_simulate_names_a_missing_figure_once():
    def loss(output, target):
        assert len(output) == 1 or output.std(dim=0).max() > 1e-6, "a constant"
        return functional.cross_entropy(output, target)

    data = (INPUTS, LABELS)
    with collect_warnings() as texts:
        run = fedbucket.simulate(build_network(), data, loss, sites=2, test=data, quiet=True, **FEDAVG)
    assert sum("Could not compute loss_of_constant" in str(notice) for notice in run.result.notices) == 1
    assert sum("Could not compute loss_of_constant" in text for text in texts) == 1


@pytest.mark.lengthy
def test_a_tasks_run_names_missing_intervals(tmp_path):
    def metrics(output, target):
        assert len(target) == ROWS, "all rows"
        return {"accuracy": (output.argmax(dim=1) == target).float().mean()}

    run_successfully("new", tmp_path / "study", "--rounds", 1, "--no-privacy", "--no-secure-aggregation")
    tasks = {"model": build_network, "data": lambda *_: TensorDataset(INPUTS, LABELS), "metrics": metrics}
    with collect_warnings() as texts:
        fedbucket.run(tmp_path / "study", tasks, out=tmp_path / "out", simulate=True, baselines=False, quiet=True)
    assert any("Could not compute the confidence intervals" in text for text in texts)
