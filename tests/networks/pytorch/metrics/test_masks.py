"""Masks are judged by the user's first metric or by the loss, and never by their accuracy."""

import warnings
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

import fedbucket
from fedbucket.learners.results.baseline_checks import describe_failure
from fedbucket.learners.results.comparison import choose_mask_metric, guess_mask_metric
from fedbucket.learners.results.personalization import judge_personalization
from fedbucket.learners.results.scores import Scores, warn_of_shape_groups
from fedbucket.learners.results.site_fit import warn_of_better_local_model
from fedbucket.local.tuning import is_near_constant
from fedbucket.networks.pytorch.metrics.all_scores import score_module, score_task
from fedbucket.networks.pytorch.metrics.masks import predicts_masks
from fedbucket.networks.pytorch.shared_metrics import _measure
from fedbucket.protocol.records import MAX_METRICS
from fedbucket.reports.content import facts
from fedbucket.reports.content.baselines import present_comparison
from tests.support.federations.connected import Federation, poll
from tests.support.neural.monai_import import import_monai
from tests.support.neural.scans import build_threshold, dice, draw_scans, make_scoring_task, stack

SCANS = [(image, mask[0].long()) for image, mask in draw_scans([(8, 8)] * 12)]
RAGGED = [(image, mask[0].long()) for image, mask in draw_scans([(8, 8), (8, 12)] * 2, seed=1)]


def judge(**metrics):
    return Scores(rows=10, metrics=metrics, leading_metric="dice")


@pytest.mark.parametrize(
    ("output", "target", "expected"),
    [
        ((3, 4, 5), torch.full((4, 5), 2), True),
        ((3, 4, 5, 6), torch.full((1, 4, 5, 6), 2.0), True),
        ((4, 5, 3), torch.full((4, 5), 2), True),
        ((1, 4, 5), torch.ones(1, 4, 5), True),
        ((2, 50), torch.ones(50).long(), True),
        ((1, 4, 5), torch.full((1, 4, 5), 0.5), False),
        ((1, 4, 5), torch.full((1, 4, 5), 7.0), False),
        ((200,), torch.ones(200), True),
        ((200,), torch.eye(200)[0], False),
        ((2, 3), torch.ones(3).long(), False),
        ((14,), torch.ones(14), False),
        ((3,), torch.tensor(1), False),
    ],
)
def test_masks_are_recognised(output, target, expected):
    examples = TensorDataset(torch.zeros(1, *output), target[None])
    assert predicts_masks(make_scoring_task(), nn.Identity(), examples, "cpu") == expected


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        (["sensitivity", "dice"], "sensitivity"),
        (["pixel_acc", "hausdorff"], "hausdorff"),
        (["overlap", "dice"], "loss"),
        (["accuracy"], "loss"),
        ([], "loss"),
    ],
)
def test_the_first_metric_with_a_direction_leads(names, expected):
    assert choose_mask_metric(names) == expected


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        (["accuracy", "auc", "dice", "dice_loss"], "dice"),
        (["accuracy", "pixel_accuracy", "loss", "loss_of_constant"], "loss"),
        (["accuracy", "previous_score"], None),
    ],
)
def test_shared_masks_are_recognised_by_names(names, expected):
    assert guess_mask_metric(names) == expected


@pytest.mark.parametrize("score", [score_task, score_module])
def test_without_a_metric_the_loss_leads(score):
    model = build_threshold(classes=2)
    images, masks = stack(SCANS)
    scores = score(make_scoring_task(), model, SCANS)
    assert scores.leading_metric == "loss"
    assert scores.metrics["loss"] == pytest.approx(functional.cross_entropy(model(images), masks).item())


def test_verdicts_follow_the_leading_metric():
    blind = judge(accuracy=0.99, dice=0.0, loss=0.1)
    useful = judge(accuracy=0.9, dice=0.5, loss=0.9)
    (notice,) = warn_of_better_local_model(federated=blind, local=useful)
    assert "its dice is 0.5" in notice.sentence
    assert warn_of_better_local_model(federated=useful, local=blind) == []
    assert "gain in dice" in next(judge_personalization({"federated": blind, "personalized": useful}))
    assert describe_failure(useful, federated=blind, constant=blind.model_copy(update={"rows": 50})) is None


@pytest.mark.parametrize(("leading", "expected"), [("dice", True), ("specificity", False)])
def test_the_leading_metric_decides_whether_a_constant_is_beaten(leading, expected):
    constant = {"accuracy": 0.9, "dice": 0.0, "specificity": 1.0, "loss": 0.5}
    federated = {"accuracy": 0.99, "dice": 0.0, "specificity": 1.0, "loss": 0.1}
    summary = {"leading_metric": leading, "metrics": {"federated": federated, "constant": constant}}
    assert is_near_constant(summary) == expected


@pytest.mark.lengthy
def test_a_rehearsal_answers_with_the_first_metric():
    def metrics(output, masks):
        return {"tversky_score": dice(output, masks)["dice"], "auc": 0.5}

    options = {"sites": 2, "epsilon": None, "local_epochs": 1, "rounds": 1, "baselines": False, "quiet": True}
    with warnings.catch_warnings(record=True, action="always") as caught:
        run = fedbucket.simulate(build_threshold(classes=2), SCANS, test=RAGGED, metrics=metrics, **options)
    assert "tversky" in run.result.answer
    assert sum("groups of equal shape" in str(warning.message) for warning in caught) == 1


@pytest.mark.lengthy
def test_a_script_shares_and_evaluates_masks(tmp_path, caplog):
    model = build_threshold(classes=2)
    fedbucket.new_from_model(tmp_path / "loop", model, {"north": 12}, rounds=2, share_metrics=True)
    federation = Federation(tmp_path)
    client = fedbucket.connect(federation.file())
    for _ in range(2):
        poll(client).train(model, SCANS, collate=stack, held_out=RAGGED)
        federation.sweep()
    shared, _ = client.trainer.measure(model, RAGGED, None, stack, client.final_model().content, "cpu")
    run = facts.read({}, [{"cohort": ["north"]}, {"shared_mean": shared}])
    assert "a mean loss of" in str(present_comparison(run, {}).answer)

    trained = client.final_model().load_into(model)
    expected = sum(dice(trained(image[None]), mask[None])["dice"] for image, mask in RAGGED) / len(RAGGED)
    assert client.evaluate(model, RAGGED, collate=stack, metrics=dice)["dice"] == pytest.approx(expected)
    assert "groups of equal shape" in caplog.text


@pytest.mark.slow
@pytest.mark.lengthy
@pytest.mark.filterwarnings("ignore")  # MONAI's own, and those about a model that has hardly been trained
def test_the_recipe_agrees_with_monai():
    import_monai()
    from monai.metrics import DiceMetric

    from examples.recipes.segment_scans import rehearse

    volumes = draw_scans([(16, 16, 18)] * 4 + [(16, 16, 16), (16, 24, 16), (20, 16, 16)], lesion=8)
    examples = [{"image": image, "label": mask} for image, mask in volumes]
    run = rehearse(examples[:4], examples[4:], rounds=2, baselines=False)

    model = run.model().eval()
    reference = DiceMetric()
    for image, mask in volumes[4:]:
        reference(model(image[None]) > 0, mask[None])
    assert run.rounds[-1].metrics["dice"] == pytest.approx(reference.aggregate().item(), rel=1e-4)
    assert "dice" in run.result.answer


@pytest.mark.lengthy
@pytest.mark.filterwarnings("ignore")  # MONAI's own
def test_dice_with_healthy_scans_is_exact_if_it_skips_none():
    import_monai()
    from monai.metrics import DiceMetric, compute_dice

    def metrics(output, masks):
        return {"dice": compute_dice(output > 0, masks, ignore_empty=False).mean().item()}

    model = build_threshold()
    scans = draw_scans([(8, 8), (8, 12)] * 2) + draw_scans([(8, 8)] * 3, lesion=0)
    reference = DiceMetric(ignore_empty=False)
    for image, mask in scans:
        reference(model(image[None]) > 0, mask[None])
    scores = score_task(make_scoring_task(metrics=metrics), model, scans)
    assert scores.metrics["dice"] == pytest.approx(reference.aggregate().item())
    assert "scans without a lesion" in warn_of_shape_groups([scores])[0].detail


@pytest.mark.parametrize(("organs", "is_marked"), [(MAX_METRICS - 2, True), (MAX_METRICS - 1, False)])
def test_marking_a_mask_never_exceeds_the_limit_on_shared_metrics(organs, is_marked):
    own = {"accuracy": 0.9} | {f"dice_{organ}": 0.5 for organ in range(organs)}
    task = make_scoring_task(metrics=lambda *_: own)
    shared = _measure(task, build_threshold(classes=2), SCANS, SimpleNamespace(device="cpu"), is_first=True)
    assert len(shared) == MAX_METRICS
    assert ("pixel_accuracy" in shared) == is_marked
