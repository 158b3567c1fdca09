"""One held-out example moves a scoring round's update by at most the sensitivity, whatever the coordinator sends."""

import json
import math
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from fedbucket.client.assignment import Assignment
from fedbucket.client.checkpoints import NO_CHECKPOINTS
from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.client.privacy.score_sum import sum_scores
from fedbucket.networks.pytorch.checks.row_independence import has_dependent_held_out_rows
from fedbucket.networks.pytorch.model_weights.first_model import initial_model
from fedbucket.networks.pytorch.model_weights.model_building import GlobalModels
from fedbucket.networks.pytorch.private_score.site_scorer import SiteScorer
from fedbucket.networks.pytorch.user_task.task import task_of
from fedbucket.networks.tasks.score_vectors import FAILED_WEIGHT, decode_risks, weigh_scores
from fedbucket.protocol.clipping import STATISTICS
from fedbucket.protocol.errors import InvalidDocument, UnsupportedModel
from fedbucket.protocol.scoring import COUNT, FAILED, FIRST_SCORE
from fedbucket.protocol.sums import Total
from fedbucket.protocol.weights import layout
from fedbucket.studies.create.builder import Outline, build_federation
from fedbucket.studies.create.methods import StudyOptions, choose_one_step

DECLARED = 12
INPUTS = torch.randn(DECLARED, 3, generator=torch.Generator().manual_seed(0))
LABELS = torch.arange(DECLARED) % 2
EVENTS = LABELS.float()[:, None]


def make_settings(names=(), sampling_probability=1.0, declared=DECLARED):
    options = StudyOptions(4, rounds=20, sampling_probability=sampling_probability, private_score=True, scores=names)
    outline = Outline("study", {"north": declared}, choose_one_step(options))
    return build_federation(outline, options)[1]


class Site:
    def __init__(self, model, targets=LABELS, names=(), **functions):
        self.training = TensorDataset(INPUTS, targets)
        self.held_out = list(self.training)
        self.settings = make_settings(names)
        self.task = task_of({"model": model, "data": lambda *_: self.held_out, **functions}, version="")
        self.weights = layout.load(initial_model(self.task, self.settings))
        self.mechanism = mechanism_of(self.settings, "north")
        client = SimpleNamespace(id="north", device="cpu")
        self.scorer = SiteScorer(client, GlobalModels(), np.random.default_rng(0).random)

    def check(self):
        return self.scorer.check(self.task, "no-file", self.training, self.settings)

    def answer(self, held_out, factor=1, edges=()):
        """Return the statistics, in units of the sensitivity."""
        self.held_out = held_out
        weights = {name: factor * array for name, array in self.weights.items()}
        model = layout.dump(weights, {"round": "17", "score": json.dumps({"edges": edges})})
        assignment = Assignment(None, self.settings, 17, model, self.mechanism, NO_CHECKPOINTS)
        update = dict(self.scorer.answer(self.task, "no-file", self.training, assignment).difference)
        statistics = update.pop(STATISTICS)
        assert not any(step.any() for step in update.values())
        return statistics / self.mechanism.sensitivity


class Remembering(nn.Linear):
    """Reverses all later predictions once it has seen a large input."""

    sign = 1

    def forward(self, inputs):
        output = self.sign * super().forward(inputs)
        if inputs.max() > 100:
            self.sign = -1
        return output


class RunningMaximum:
    largest = 0.0

    def __call__(self, output, target):
        self.largest = max(self.largest, float(output.abs().max()))
        return {"peak": self.largest / 10, "wild": 1e9 * output.sum()}


SITES = {
    "classes": lambda: Site(lambda: Remembering(3, 4)),
    "two-classes": lambda: Site(lambda: Remembering(3, 2)),
    "risk": lambda: Site(lambda: Remembering(3, 1), EVENTS, loss=nn.BCEWithLogitsLoss()),
    "own": lambda: Site(lambda: nn.Linear(3, 2), names=("peak", "wild"), scores=RunningMaximum()),
}


@pytest.mark.lengthy
@pytest.mark.parametrize("kind", SITES)
@pytest.mark.parametrize(("factor", "edges"), [(1, ()), (1e37, (0.9, 1e-300, 0.9, 1 - 1e-16)), (0, (0.5,))], ids=str)
def test_neighbouring_data_differ_by_at_most_the_sensitivity(kind, factor, edges):
    site = SITES[kind]()
    (inputs, target), *others = site.held_out
    canaries = [
        (inputs, target),
        (torch.full((3,), 1e30), target),
        (inputs * math.nan, target),
        (inputs, target - 7),
        (inputs.expand(5, 3), target.expand(5)),
        (inputs[:2], target),
        None,
    ]
    without = site.answer(others, factor, edges)
    distances = [np.linalg.norm(site.answer([canary, *others], factor, edges) - without) for canary in canaries]
    assert 0.85 < max(distances) <= 1


@pytest.mark.parametrize("examples", [0, DECLARED - 1, DECLARED, 5 * DECLARED])
@pytest.mark.parametrize("value", [-1e100, math.nan, math.inf, 1.0])
def test_the_bound_holds_for_any_vector_and_any_number_of_examples(examples, value):
    mechanism = mechanism_of(make_settings(["dice"]), "north")
    uniforms = np.random.default_rng(0).random
    without = sum_scores(lambda _: np.ones(4), examples, mechanism, uniforms)
    with_canary = sum_scores(lambda index: np.full(4, 1.0 if index else value), examples + 1, mechanism, uniforms)
    assert np.linalg.norm(with_canary - without) <= mechanism.sensitivity
    assert np.linalg.norm(with_canary) <= mechanism.update_bound


@pytest.mark.lengthy
def test_each_round_draws_a_new_sample():
    mechanism = mechanism_of(make_settings(["dice"], sampling_probability=0.25, declared=2000), "north")
    uniforms = np.random.default_rng(0).random
    totals = [sum_scores(lambda _: np.eye(4)[COUNT], 1000, mechanism, uniforms) for _ in range(3)]
    sizes = [total[COUNT] / mechanism.sensitivity for total in totals]
    assert sizes == pytest.approx([250] * 3, abs=50)
    assert len(set(sizes)) > 1


@pytest.mark.parametrize("edges", [[math.nan], [-1.0], [0.5] * 32, "x"], ids=range(4))
def test_malformed_bins_are_refused(edges):
    with pytest.raises(InvalidDocument, match="the score in the global model"):
        SITES["risk"]().answer([], edges=edges)


def test_scores_are_clamped_and_a_failed_example_counts_as_zero(caplog):
    values = [0.25, 7, -3, math.nan]  # the fifth example raises IndexError
    site = Site(lambda: nn.Linear(3, 5), names=["dice"], scores=lambda _, target: values[target])
    total = site.answer(list(zip(INPUTS, torch.arange(5), strict=False)))
    assert total[COUNT] / weigh_scores(1) == pytest.approx(5)
    assert (1 + total[FIRST_SCORE] / total[COUNT]) / 2 == pytest.approx(1.25 / 5)
    assert total[FAILED] / FAILED_WEIGHT == pytest.approx(2)
    assert total[FIRST_SCORE + 1] / FAILED_WEIGHT == pytest.approx(2)
    site.answer(site.held_out)
    assert caplog.text.count("2 held-out examples failed") == 1
    assert caplog.text.count("'dice' was clamped to [0, 1] for 2") == 1


@pytest.mark.parametrize(("last", "loss"), [(nn.Identity(), nn.BCEWithLogitsLoss()), (nn.Sigmoid(), nn.BCELoss())])
def test_risks_are_binned_by_outcome_without_dropout(last, loss):
    site = Site(lambda: nn.Sequential(nn.Dropout(0.9), nn.Linear(3, 1), last), EVENTS, loss=loss)
    site.weights = {"1.weight": np.float32([[1, 0, 0]]), "1.bias": np.float32([0])}
    total = site.answer(site.held_out, edges=(0.4, 0.6))
    risks = INPUTS[:, 0].sigmoid().numpy()
    expected = [np.histogram(risks[outcome::2], [0, 0.4, 0.6, 1])[0] for outcome in (0, 1)]
    np.testing.assert_allclose(decode_risks(Total(total, 1.0), (0.4, 0.6)).counts[0], expected, atol=1e-4)


@pytest.mark.parametrize("loss", [nn.MSELoss(), nn.PoissonNLLLoss(), nn.L1Loss(), nn.HuberLoss()], ids=str)
def test_a_regression_needs_scores_of_its_own(loss):
    with pytest.raises(UnsupportedModel, match="neither a class nor a risk"):
        Site(lambda: nn.Linear(3, 1), EVENTS, loss=loss).check()


@pytest.mark.parametrize(
    ("names", "functions", "message"),
    [
        (["dice"], {}, "agreed on the scores"),
        ([], {"scores": print}, "names none"),
        (["dice"], {"scores": lambda *_: {"iou": 1}}, "got .'iou'."),
        (["dice"], {"scores": lambda output, _: output}, "2 elements"),
    ],
)
def test_scores_must_be_as_agreed(names, functions, message):
    with pytest.raises(UnsupportedModel, match=message):
        Site(lambda: nn.Linear(3, 2), names=names, **functions).check()


def test_state_that_only_real_examples_leave_is_refused_for_good():
    seen = set()

    def scores(output, target):
        if target == 9:  # beyond the classes, so no probe tries it
            seen.add(9)
        return len(seen)

    site = Site(lambda: nn.Linear(3, 4), names=["dice"], scores=scores)
    assert site.check() == []
    for _ in range(2):
        with pytest.raises(UnsupportedModel, match="keep state"):
            site.answer([(INPUTS[0], torch.tensor(9))])


def test_held_out_rows_that_are_scaled_by_their_own_mean_are_refused(tmp_path):
    def data(source, split):
        rows = torch.tensor(np.loadtxt(source, delimiter=",", skiprows=1), dtype=torch.float32)
        rows = rows[(rows[:, 0] > 0) == (split == "train")]
        return TensorDataset(rows if split == "train" else rows - rows.mean(dim=0), torch.zeros(len(rows)).long())

    np.savetxt(tmp_path / "rows.csv", INPUTS.numpy(), delimiter=",", header="a,b,c", comments="")
    site = Site(lambda: nn.Linear(3, 2), data=data)
    with pytest.raises(UnsupportedModel, match="changes other held-out rows"):
        site.scorer.check(site.task, str(tmp_path / "rows.csv"), site.training, site.settings)


@pytest.mark.parametrize("encode", [torch.Tensor.long, torch.Tensor.float, lambda labels: torch.eye(7)[labels]])
@pytest.mark.parametrize("label", [2, 6])
def test_state_that_one_class_triggers_is_refused(label, encode):
    calls = []

    def score(output, target):
        if torch.equal(target, encode(torch.tensor([label]))):
            calls.append(label)
            return 1 / len(calls)
        return 0.5

    with pytest.raises(UnsupportedModel, match="keep state"):
        Site(lambda: nn.Linear(3, 7), encode(LABELS), names=("own",), scores=score).check()


def test_a_large_vocabulary_is_tried_in_full():
    seen = set()

    def score(output, target):
        seen.update(target.flatten().tolist())
        return 0.5

    def model():
        return nn.Sequential(nn.Unflatten(1, (3, 1)), nn.Linear(1, 600))

    assert Site(model, LABELS[:, None].expand(-1, 3), names=("own",), scores=score).check() == []
    assert seen == set(range(600))


def test_a_score_that_fails_for_some_classes_warns():
    site = Site(lambda: nn.Linear(3, 4), names=("own",), scores=lambda _, target: {2: 0.5, 3: 1.0}[int(target)])
    (note,) = site.check()
    assert "labels: 0 and 1" in note


@pytest.mark.lengthy
@pytest.mark.parametrize("peaks", [(), (3,), (6,), (3, 6, 9)], ids=str)
def test_scaling_by_the_held_out_maximum_is_found(tmp_path, peaks):
    """The file's largest value is in a training row. Without peaks, the task scales by a constant."""

    def data(source, split):
        rows = torch.from_numpy(np.loadtxt(source, skiprows=1))
        values = rows[(rows[:, 0] % 3 == 0) != (split == "train"), 1:]
        return TensorDataset(values / (values.max() if peaks else 100), torch.zeros(len(values)))

    values = np.random.default_rng(0).uniform(1, 9, 200)
    values[list(peaks)] = 50
    values[1] = 99
    np.savetxt(tmp_path / "rows.txt", np.column_stack([np.arange(200), values]), header="id value")
    task = task_of({"model": nn.Identity, "data": data}, version="")
    assert has_dependent_held_out_rows(task, str(tmp_path / "rows.txt")) == bool(peaks)


@pytest.mark.parametrize("label", [-1, 4])
def test_a_held_out_label_beyond_the_classes_fails_with_a_warning(label, caplog):
    site = SITES["classes"]()
    assert site.answer([(INPUTS[0], torch.tensor(3))])[FAILED] == 0
    statistics = site.answer([(INPUTS[0], torch.tensor(label))])
    assert statistics[FAILED] > 0
    assert np.linalg.norm(statistics) <= 1
    assert "a label beyond the classes" in caplog.text
