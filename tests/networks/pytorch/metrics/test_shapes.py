"""Examples of different shapes are scored without padding."""

import math
from dataclasses import replace
from statistics import fmean

import pytest
import torch
from sklearn.metrics import f1_score
from torch import nn
from torch.nn import functional

from fedbucket.networks.pytorch.metrics.all_scores import score_constant, score_module, score_task
from fedbucket.networks.pytorch.metrics.evaluation import evaluate, mean_loss
from fedbucket.networks.pytorch.metrics.measures import compute_measures, total_batches
from fedbucket.networks.pytorch.model_weights.first_model import initial_model
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.settings import FederationSettings
from tests.support.neural.scans import build_threshold, dice, dice_loss, draw_scans, make_scoring_task, stack
from tests.support.neural.tasks import assignment, study, trainer

SCANS = draw_scans([(8, 8), (12, 8), (8, 8), (8, 16), (8, 8), (12, 8)])
MODEL = build_threshold()
DICES = [f1_score(mask.ravel(), image.ravel() >= 2) for image, mask in SCANS]


def pad(examples):
    def widen(tensor):
        return functional.pad(tensor, (0, width - tensor.shape[2], 0, height - tensor.shape[1]), value=1)

    height, width = (max(image.shape[axis] for image, _ in examples) for axis in (1, 2))
    return stack([(widen(image), widen(mask)) for image, mask in examples])


@pytest.mark.parametrize("functions", [{}, {"collate": stack}, {"collate": pad}])
@pytest.mark.parametrize("score", [score_task, score_module])
def test_dice_is_the_mean_over_the_scans(score, functions):
    scores = score(make_scoring_task(loss=dice_loss, metrics=dice, **functions), MODEL, SCANS)
    assert scores.metrics["dice"] == pytest.approx(fmean(DICES))
    assert scores.shape_groups == 3


@pytest.mark.parametrize("collate", [stack, pad])
def test_the_loss_is_the_mean_over_the_scans(collate):
    expected = fmean(dice_loss(MODEL(image[None]), mask[None]).item() for image, mask in SCANS)
    task = make_scoring_task(loss=dice_loss, collate=collate)
    assert mean_loss(task, MODEL, SCANS, "cpu") == pytest.approx(expected)


def test_the_jackknife_leaves_out_each_scan():
    scores = score_task(make_scoring_task(loss=dice_loss, metrics=dice), MODEL, SCANS)
    expected = [(sum(DICES) - own) / (len(DICES) - 1) for own in DICES]
    assert sorted(replicate["dice"] for replicate in scores.partial) == pytest.approx(sorted(expected))


def test_no_metric_sees_made_up_labels():
    lowest_labels = []

    def metrics(output, masks):
        lowest_labels.append(int(masks.min()))
        return dice(output, masks)

    scans = [(image, mask[0].long()) for image, mask in SCANS]
    task = make_scoring_task(metrics=metrics)
    assert evaluate(task, build_threshold(classes=2), scans, "cpu")["dice"] == pytest.approx(fmean(DICES))
    assert score_constant(task, build_threshold(classes=2), scans, scans).metrics["dice"] == 0
    assert set(lowest_labels) == {0}


def test_an_undefined_group_is_left_out_unless_the_model_failed():
    task = make_scoring_task(metrics=dice)
    healthy = (torch.zeros(1, 4, 4), torch.zeros(1, 4, 4))
    assert evaluate(task, MODEL, [*SCANS, healthy], "cpu")["dice"] == pytest.approx(fmean(DICES))
    broken = (torch.full((1, 4, 4), torch.nan), torch.zeros(1, 4, 4))
    assert math.isnan(evaluate(task, MODEL, [*SCANS, broken], "cpu")["dice"])


def test_collate_never_gets_scans_of_two_sizes():
    sizes = []

    def collate(examples):
        sizes.append(len({image.shape for image, _ in examples}))
        return stack(examples)

    evaluate(make_scoring_task(metrics=dice, collate=collate), MODEL, SCANS, "cpu")
    assert set(sizes) == {1}


def test_signals_that_cannot_be_stacked_are_scored():
    signals = [(torch.ones(length), torch.zeros(length)) for length in (2, 3)]
    assert mean_loss(make_scoring_task(loss=nn.MSELoss(), collate=stack), nn.Identity(), signals, "cpu") == 1


def test_another_fault_of_collate_is_still_reported():
    def collate(examples):
        assert all(image.shape[2] == 8 for image, _ in examples), "too wide"
        return stack(examples)

    with pytest.raises(TaskError, match="too wide"):
        evaluate(make_scoring_task(metrics=dice, collate=collate), MODEL, SCANS, "cpu")


def test_a_loss_that_compares_rows_keeps_its_batch():
    def cox(risks, times):
        is_at_risk = times[None, :] >= times[:, None]
        return (risks.T.masked_fill(~is_at_risk, -torch.inf).logsumexp(dim=1) - risks[:, 0]).mean()

    model = nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Flatten())
    times = torch.arange(2.0, 8.0)
    examples = [(image, time) for (image, _), time in zip(SCANS, times, strict=True)]
    expected = cox(torch.cat([model(image[None]) for image, _ in examples]), times).item()
    task = replace(make_scoring_task(loss=cox, collate=stack), has_batch_loss=True)
    assert compute_measures(total_batches(task, model, examples))["loss"] == pytest.approx(expected)


def score_tokens(metric, labels):
    """Score a tagger that always answers 0."""
    tagger = nn.Embedding.from_pretrained(torch.tensor([[1.0, 0.0]]))
    texts = [(torch.zeros(len(text), dtype=torch.int64), torch.tensor(text)) for text in labels]
    task = make_scoring_task(metrics=lambda output, target: {"score": metric(output.argmax(-1), target).float().mean()})
    return score_task(task, tagger, texts)


@pytest.mark.parametrize("first", [[0], [0, -100]])
def test_tokens_are_scored_as_one_set_if_the_metric_skips_padding(first):
    scores = score_tokens(lambda tags, labels: (tags == labels)[labels != -100], [first, [0, 1, 1, 1]])
    assert scores.metrics == {"score": pytest.approx(2 / 5)}
    assert scores.shape_groups == 1


def test_tokens_are_grouped_if_the_metric_would_count_padding():
    assert score_tokens(torch.eq, [[0], [0, 1, 1, 1]]).metrics == {"score": pytest.approx((1 + 1 / 4) / 2)}


def test_a_text_classifier_is_scored_as_one_set_despite_its_attention():
    class Attending(nn.Module):
        def forward(self, tokens):
            return {"risk": tokens[:, 0].float(), "attention": torch.ones(tokens.shape)}

    texts = [(torch.full((length,), length), float(length > 1)) for length in (1, 2, 3)]
    task = make_scoring_task(metrics=lambda output, _: {"spread": output["risk"].max() - output["risk"].min()})
    assert evaluate(task, Attending(), texts, "cpu") == {"spread": 2}


def test_a_site_shares_the_right_dice_and_warns_once(caplog):
    content = study("none", examples=6, learning_rate=0.1).model_dump(mode="json", exclude_unset=True)
    settings = FederationSettings.model_validate(
        content | {"name": "scans", "metrics": {"share": "open"}}, strict=False
    )
    task = make_scoring_task(data=lambda *_: SCANS, loss=dice_loss, metrics=dice)
    for round_ in range(2):
        learned = trainer(task, settings)(
            assignment(settings, initial_model(task, settings), round_, is_first=round_ == 0)
        )
        assert learned.metrics == {"dice": pytest.approx(fmean(DICES))}
    assert caplog.text.count("groups of equal shape") == 1
