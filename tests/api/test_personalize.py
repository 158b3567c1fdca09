"""`fedbucket.personalize` adapts a copy of any module, and results show what each site would get from it."""

import itertools

import pytest
import torch
from sklearn.metrics import r2_score
from torch import nn

import fedbucket
from fedbucket.protocol.errors import TaskError
from fedbucket.wording import metric

pytestmark = pytest.mark.lengthy

SQUARED = nn.MSELoss()
FEDAVG = {"epsilon": None, "local_epochs": 1, "rounds": 4}


@pytest.fixture(autouse=True)
def seed():
    torch.manual_seed(0)


def draw(rows, level=0.0, unit=1.0):
    inputs = torch.randn(rows, 2)
    return inputs, unit * (level + inputs.sum(dim=1, keepdim=True) + 0.3 * torch.randn(rows, 1))


def half_right(unit=1.0):
    """Return a model that knows only the first of the two inputs."""
    model = nn.Linear(2, 1)
    model.weight.data = torch.tensor([[unit, 0.0]])
    model.bias.data.zero_()
    return model


def r2(model, rows):
    return r2_score(rows[1], model(rows[0]).detach())


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("unit", [1e-3, 1.0, 1e5])
def test_a_copy_learns_the_level_and_the_slopes_in_any_unit(unit):
    model = half_right(unit)
    rows = draw(120, level=20, unit=unit)
    generator_state = torch.get_rng_state()
    with torch.no_grad():
        own = fedbucket.personalize(model, rows, SQUARED)
    assert torch.equal(torch.get_rng_state(), generator_state)
    assert type(own) is nn.Linear
    assert not own.training
    assert torch.equal(model.weight, half_right(unit).weight)
    assert r2(own, draw(500, level=20, unit=unit)) > 0.93


def test_frozen_weights_scales_and_statistics_stay():
    frozen = nn.Linear(2, 4).requires_grad_(requires_grad=False)
    model = nn.Sequential(fedbucket.Standardize(2, centre=1, scale=2), frozen, nn.BatchNorm1d(4), nn.Linear(4, 1))
    own = fedbucket.personalize(model, draw(60), SQUARED).state_dict()
    changed = {name for name, value in model.state_dict().items() if not torch.equal(value, own[name])}
    assert changed == {"2.weight", "2.bias", "3.weight", "3.bias"}


def test_a_classifier_that_has_memorised_the_rows_is_not_sharpened():
    model = nn.Linear(3, 3)
    model.weight.data = 5 * torch.eye(3)
    labels = torch.arange(90) % 3
    assert torch.equal(fedbucket.personalize(model, (torch.eye(3)[labels], labels)).weight, model.weight)


def test_a_loss_that_compares_rows_gets_batches():
    def cox(output, targets):
        order = targets[:, 0].argsort(descending=True)
        risks = output[order, 0]
        return (risks.logcumsumexp(0) - risks)[targets[order, 1] == 1].mean()

    inputs = torch.randn(200, 2)
    times = -torch.rand(200).log() / (2 * inputs[:, 1]).exp()
    own = fedbucket.personalize(half_right(), (inputs, torch.stack([times, times < times.median()], dim=1)), cox)
    assert own.weight[0].tolist() == pytest.approx([0, 2], abs=0.5)


@pytest.mark.parametrize("loss", [SQUARED, lambda output, target: (output - target).square()])
def test_a_loss_that_is_right_only_for_one_example_is_not_broadcast(loss):
    inputs, targets = draw(60)
    assert r2(fedbucket.personalize(half_right(), (inputs, targets[:, 0]), loss), draw(500)) > 0.9


def test_collate_may_make_several_rows_of_an_example():
    def collate(patients):
        return tuple(map(torch.cat, zip(*patients, strict=True)))

    patients = [draw(2 + number % 3, level=5) for number in range(20)]
    assert r2(fedbucket.personalize(half_right(), patients, SQUARED, collate=collate), draw(500, level=5)) > 0.9


def test_the_time_limit_keeps_the_best_model_so_far(monkeypatch):
    ticks = itertools.count()
    monkeypatch.setattr("time.monotonic", lambda: next(ticks))
    with pytest.warns(fedbucket.StudyWarning, match="ran out of time"):
        own = fedbucket.personalize(half_right(), draw(100, level=20), SQUARED, seconds=50)
    assert next(ticks) < 60
    assert 0.5 < r2(own, draw(500, level=20)) < 0.9


@pytest.mark.parametrize(
    ("loss", "target", "row"), [(SQUARED, torch.nan, 7), (nn.BCEWithLogitsLoss(), 99, 7), (None, 9, 0)]
)
def test_a_faulty_example_is_left_out(loss, target, row):
    model = nn.Linear(2, 1 if loss else 2)
    inputs = torch.randn(30, 2)
    labels = torch.arange(30) % 2
    targets = labels[:, None].float() if loss else labels
    targets[row] = target
    with pytest.warns(fedbucket.StudyWarning, match=f"left out 1 of 30 examples, the first at index {row}. Look for"):
        own = fedbucket.personalize(model, (inputs, targets), loss)
    others = torch.arange(30) != row
    assert torch.equal(own.weight, fedbucket.personalize(model, (inputs[others], targets[others]), loss).weight)


def test_an_error_in_training_is_not_taken_for_a_high_rate():
    class Broken(nn.Linear):
        def forward(self, inputs):
            assert not self.training, "cannot train"
            return super().forward(inputs)

    with pytest.raises(TaskError, match="cannot train"):
        fedbucket.personalize(Broken(2, 1), draw(30), SQUARED)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"model": half_right}, "load_into"),
        ({"model": half_right().requires_grad_(requires_grad=False)}, "frozen"),
        ({"dataset": draw(9)}, "at least 10"),
        ({"dataset": (draw(30)[0].index_fill(0, torch.arange(7), torch.nan), torch.ones(30, 1))}, "NaN"),
        ({"loss": None}, "loss: is missing"),
        ({"seconds": 0}, "seconds"),
        ({"batch_size": 0}, "batch_size"),
    ],
)
def test_bad_arguments_are_refused(change, message):
    with pytest.raises(TaskError, match=message):
        fedbucket.personalize(**{"model": half_right(), "dataset": draw(30), "loss": SQUARED} | change)


@pytest.mark.slow
def test_a_rehearsal_shows_what_each_site_would_get(capsys):
    levels = {"north": -3, "south": 3}
    sites = {site: draw(100, level) for site, level in levels.items()}
    test = {site: draw(100, level) for site, level in levels.items()}
    with pytest.warns(fedbucket.StudyWarning) as caught:
        run = fedbucket.simulate(half_right(), sites, SQUARED, test=test, **FEDAVG)
    own = fedbucket.personalize(run.model(), sites["north"], SQUARED, batch_size=32)
    assert run.summary["by_client"]["north"]["metrics"]["personalized"]["r2"] == pytest.approx(r2(own, test["north"]))
    assert run.summary["by_client"]["north"]["metrics"]["constant"]["r2"] == 0
    (warning,) = [str(entry.message) for entry in caught if "local-only" in str(entry.message)]
    assert "worse than the local-only model at north and south" in warning
    assert "fedbucket.personalize" in warning
    printed = " ".join(capsys.readouterr().err.split())
    assert "Federated Personalised" in printed
    means = run.result.tables["means"].frame().set_index(["metric", "model"]).value["r2"]
    figures = " ".join(metric("r2", means[model]) for model in ("federated", "personalized", "alone"))
    assert f"own held-out rows {figures}" in printed
    assert "not tested" in printed  # a rehearsal's r² has no interval


def test_miscalibration_is_reported_once_and_no_baselines_skips_personalising():
    sites = {site: draw(200, level) for site, level in {"north": -2, "south": 2, "west": 2}.items()}
    sites = {site: (inputs, (values > 0).float()) for site, (inputs, values) in sites.items()}
    with pytest.warns(fedbucket.StudyWarning) as caught:
        run = fedbucket.simulate(half_right(), sites, nn.BCEWithLogitsLoss(), test=sites, baselines=False, **FEDAVG)
    (warning,) = [str(entry.message) for entry in caught if "events" in str(entry.message)]
    assert "miscalibrated at north, south and west" in warning
    assert "personalized" not in run.summary
