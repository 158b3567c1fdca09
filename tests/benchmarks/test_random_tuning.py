"""The benchmark of fine-tuning divides, measures and summarises as it says, and runs both versions of FedAvg."""

import math

import numpy as np
import pytest
import torch
from torch import nn

from benchmarks.training import random_tuning
from benchmarks.training.tuning_jobs import TuningJob, divide_rows

GROUPS = torch.arange(4000) % 4


@pytest.mark.parametrize(("concentration", "is_skewed"), [(None, False), (0.1, True)])
def test_sites_share_no_row(concentration, is_skewed):
    sites = divide_rows(np.random.default_rng(0), GROUPS, [50, 30, 20], concentration)
    assert [len(rows) for rows in sites] == [200, 120, 80]
    assert len(torch.cat(sites).unique()) == 400
    largest_share = max(GROUPS[rows].bincount().max() / len(rows) for rows in sites)
    assert (largest_share > 0.5) == is_skewed


def test_measures_of_an_overconfident_classifier():
    logits = torch.tensor([[0.9, 0.1]] * 4).log()
    measures = random_tuning.measure_outputs(logits, torch.tensor([0, 0, 0, 1]))
    log_loss = -(3 * math.log(0.9) + math.log(0.1)) / 4
    assert measures == pytest.approx({"score": 0.75, "log_loss": log_loss, "ratio": 0.4, "overconfidence": 0.15})


def test_a_masks_score_leaves_out_the_background():
    logits = nn.functional.one_hot(torch.tensor([[[0, 0], [1, 1]]]), 3).movedim(-1, 1).float()
    assert random_tuning.measure_outputs(logits, torch.tensor([[[0, 0], [0, 1]]]))["score"] == pytest.approx(2 / 3)


def test_the_summary_has_the_gaps():
    def result(*scores):
        others = {"log_loss": 1.0, "ratio": 0.8, "overconfidence": 0.0}
        return {method: others | {"score": score} for method, score in zip(methods, scores, strict=True)}

    methods = ("pooled", "default")
    summary = random_tuning.summarise([result(0.9, 0.8), result(0.8, 0.65), result(0.7, 0.7)])
    assert summary["default"]["median_gap"] == pytest.approx(0.1)
    assert summary["default"]["largest_gap"] == pytest.approx(0.15)


@pytest.mark.lengthy
def test_the_federated_model_learns():
    def draw(rows):
        inputs = torch.randn(rows, 2, generator=torch.Generator().manual_seed(rows))
        return inputs, (inputs[:, 0] > 0).long()

    job = TuningJob("linear", "new head", "alike", lambda: nn.Linear(2, 2), {"a": draw(40), "b": draw(41)}, draw(200))
    assert random_tuning.train_federated(job)["score"] > 0.9
