"""A FedAvg rehearsal warns if pooled training is significantly better, by over two points."""

import pytest
import torch
from torch import nn

import fedbucket
from fedbucket.learners.results.scores import Scores
from fedbucket.local.comparison import NOTHING
from fedbucket.local.setbacks import warn_of_setbacks
from tests.support.settings import PRIVATE, federation_settings

FEDAVG = {"train": {"batch_size": 32, "local_epochs": 2}}


def score(name, value, spread=0.0):
    """Return scores on 1,000 rows. Beside others without a spread, the gain's margin is about 6.8 times `spread`."""
    partial = [{name: value + sign * spread} for sign in (-1, 1) * 5]
    return {"": Scores(rows=1000, metrics={name: value}, partial=tuple(partial))}


def warn(federated, pooled, sections=FEDAVG, rounds=()):
    comparison = NOTHING.model_copy(update={"federated": federated, "pooled": pooled})
    notices = warn_of_setbacks(comparison, rounds, federation_settings(**sections))
    return " ".join(str(notice) for notice in notices if notice.code == "not-converged")


@pytest.mark.parametrize("name", ["accuracy", "auc", "r2"])
@pytest.mark.parametrize(
    ("pooled", "spread", "is_warned"),
    [(0.825, 0.001, True), (0.815, 0.001, False), (0.85, 0.01, False), (0.7, 0.001, False)],
    ids=["clear", "small", "by chance", "worse"],
)
def test_a_gap_must_be_significant_and_over_two_points(name, pooled, spread, is_warned):
    text = warn(score(name, 0.8), score(name, pooled, spread))
    assert ("train.local_epochs, such as 8" in text) == is_warned


def test_an_auc_of_few_events_is_not_judged():
    federated, pooled = ({"": Scores(rows=1000, metrics={"auc": value})} for value in (0.7, 0.8))
    assert not warn(federated, pooled)


@pytest.mark.parametrize("sections", [FEDAVG | {"privacy": PRIVATE}, {}], ids=["private", "full batches"])
def test_other_methods_get_no_such_advice(sections):
    assert not warn(score("accuracy", 0.6), score("accuracy", 0.9, 0.001), sections)


def test_a_model_that_has_worsened_is_not_advised_to_train_longer():
    rounds = [{"round": number, "metrics": {"accuracy": value}} for number, value in enumerate([0.9, 0.6])]
    text = warn(score("accuracy", 0.6), score("accuracy", 0.9, 0.001), rounds=rounds)
    assert "pooled" in text
    assert "local_epochs" not in text


def draw(rows):
    inputs = torch.randn(rows, 4)
    return inputs, (inputs[:, 0] * inputs[:, 1] > 0).long()


@pytest.mark.slow
@pytest.mark.lengthy
@pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")
@pytest.mark.parametrize(("rounds", "epochs", "is_warned"), [(2, 1, True), (8, 16, False)])
def test_a_short_rehearsal_advises_more_epochs(rounds, epochs, is_warned):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 16), nn.ReLU(), nn.Linear(16, 2))
    options = {"epsilon": None, "rounds": rounds, "local_epochs": epochs, "quiet": True}
    run = fedbucket.simulate(model, draw(400), sites=2, test=draw(1000), **options)
    assert any("more local_epochs, such as" in str(notice) for notice in run.result.notices) == is_warned
