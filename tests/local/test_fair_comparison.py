"""Failed baselines, the model before training, and the warnings that training made a model worse."""

import warnings

import pytest
import torch
from torch import nn

import fedbucket
from fedbucket.learners.results.scores import ConstantScores, Scores
from fedbucket.local.comparison import NOTHING, to_summary_entries
from fedbucket.local.failed_baselines import withhold_failed_baselines
from fedbucket.local.setbacks import warn_of_setbacks
from tests.support.settings import federation_settings


def on_test_set(rows=200, **metrics):
    return {"": Scores(rows=rows, metrics=metrics)}


@pytest.mark.parametrize(
    ("metrics", "has_failed"),
    [
        ({"loss": 5.0, "accuracy": 0.5}, True),
        ({"accuracy": 0.5}, True),  # its loss is not finite
        ({"loss": 0.8, "c_index": 0.3}, True),
        ({"loss": 0.8, "accuracy": 0.5}, False),
        ({"loss": 5.0, "accuracy": 0.7}, False),  # as at a site that lacks a class
    ],
)
def test_a_failed_baseline_gives_no_gain(metrics, has_failed):
    scores = {
        "federated": on_test_set(loss=0.3, accuracy=0.9, c_index=0.8),
        "constant": {
            "": ConstantScores(rows=200, metrics={"loss": 0.7, "accuracy": 0.5, "c_index": 0.5}, answer="constant")
        },
        "alone": {"hill": on_test_set(loss=0.4, accuracy=0.85), "lake": on_test_set(**metrics)},
    }
    comparison, notices = withhold_failed_baselines(NOTHING.model_copy(update=scores), judges_scores=True)
    summary = to_summary_entries(comparison, ["hill", "lake"])
    assert any("lake" in notice.sentence for notice in notices) == has_failed
    assert bool(summary["by_client"]["lake"]["gains"]) != has_failed
    if has_failed:
        assert summary["gains"]["alone"]["loss"]["gain"] == pytest.approx(0.1)


def test_one_warning_names_all_unfinished_baselines():
    comparison = NOTHING.model_copy(update={"alone": {"hill": {}, "lake": {}}, "unfinished": ("", "hill", "lake")})
    _, (notice,) = withhold_failed_baselines(comparison, judges_scores=True)
    assert "pooled model and the local-only models of hill and lake" in notice.sentence


@pytest.mark.parametrize(
    ("name", "values", "rows", "warns"),
    [
        ("dice", [0.2, 0.7, 0.53], 60, True),
        ("dice", [0.2, 0.7, 0.68], 10_000, False),
        ("accuracy", [0.2, 0.7, 0.6], 20, False),
        ("loss", [0.9, 0.4, 0.7], 200, True),
        ("loss", [0.9, 0.7, 0.4], 200, False),
        ("recall", [0.2, 1.0, 0.7], 200, False),
    ],
)
def test_a_clear_fall_from_the_best_round_is_reported(name, values, rows, warns):
    comparison = NOTHING.model_copy(update={"federated": on_test_set(rows, **{name: values[-1]})})
    rounds = [{"round": number, "metrics": {name: value}} for number, value in enumerate(values)]
    text = " ".join(map(str, warn_of_setbacks(comparison, rounds, federation_settings(["hill", "lake"]))))
    assert ("after two" in text) == warns
    assert ("train.learning_rate" in text) == warns


def rehearse(model, data, **options):
    with warnings.catch_warnings(action="ignore"):
        return fedbucket.simulate(model, data, epsilon=None, local_epochs=1, rounds=2, quiet=True, **options)


@pytest.mark.lengthy
@pytest.mark.parametrize("is_pretrained", [True, False])
def test_a_pretrained_model_is_compared_with_its_result(is_pretrained):
    inputs = torch.linspace(-1, 1, 100)[:, None]
    labels = (inputs[:, 0] > 0).long()
    model = nn.Linear(1, 2, bias=False)
    model.weight.data = is_pretrained * torch.tensor([[-2.0], [2.0]])
    run = rehearse(model, (inputs, 1 - labels), sites=2, test=(inputs, labels), learning_rate=2, baselines=False)
    assert ("Before training" in "\n".join(run.describe())) == is_pretrained
    assert any("worse than before training" in notice.sentence for notice in run.result.notices) == is_pretrained


@pytest.mark.lengthy
@pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")
@pytest.mark.parametrize("is_pretrained", [True, False])
def test_a_private_rehearsal_does_not_vouch_for_trained_weights(is_pretrained):
    inputs = torch.linspace(-1, 1, 100)[:, None]
    rows = inputs, (inputs[:, 0] > 0).long()
    model = nn.Linear(1, 2, bias=False)
    model.weight.data = is_pretrained * torch.tensor([[-2.0], [2.0]])
    run = fedbucket.simulate(model, rows, sites=2, test=rows, rounds=1, baselines=False, quiet=True)
    assert ("initial weights is unknown" in run.result.privacy) == is_pretrained


@pytest.mark.lengthy
@pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")
@pytest.mark.parametrize("weights", ["fresh", "trained", "frozen"])
def test_trained_weights_are_recognised_without_a_test_set(weights):
    torch.manual_seed(0)
    inputs = torch.randn(40, 32)
    model = nn.Sequential(nn.Linear(32, 32), nn.Linear(32, 2))
    if weights == "trained":
        model[0].weight.data += 0.2 * torch.outer(inputs[0], inputs[1])
    model[0].requires_grad_(weights != "frozen")
    run = fedbucket.simulate(model, (inputs, (inputs[:, 0] > 0).long()), sites=2, rounds=1, quiet=True)
    assert ("initial weights is unknown" in run.result.privacy) == (weights != "fresh")


@pytest.mark.slow
@pytest.mark.lengthy
def test_a_site_without_events_gives_no_gain(tmp_path):
    inputs = torch.randn(120, 1, generator=torch.Generator().manual_seed(0))
    events = (torch.arange(120) % 2).float()[:, None]
    sites = {"hill": (inputs, events), "lake": (inputs[:3], torch.zeros(3, 1))}
    run = rehearse(lambda: nn.Linear(1, 1), sites, loss=nn.BCEWithLogitsLoss(), test=sites["hill"], out=tmp_path)
    assert list(run.summary["metrics"]["alone"]) == ["hill"]
    assert "local-only model of lake failed" in (tmp_path / "report.html").read_text()


@pytest.mark.lengthy
@pytest.mark.parametrize("is_trained", [True, False])
def test_a_shared_encoder_stays_unchanged(is_trained):
    encoder = nn.Sequential(nn.Linear(2, 4), nn.BatchNorm1d(4)).requires_grad_(is_trained)
    initial = {name: value.clone() for name, value in encoder.state_dict().items()}
    rows = torch.randn(20, 2), torch.arange(20) % 2
    trained = rehearse(lambda: nn.Sequential(encoder, nn.Linear(4, 2)), rows, sites=2).model()
    torch.testing.assert_close(encoder.state_dict(), initial, rtol=0, atol=0)
    assert torch.equal(trained[0][0].weight, encoder[0].weight) != is_trained
