"""A private regression ends with level rounds, so that its predictions add up, or its result says that they may not."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

import fedbucket
from fedbucket.aggregator.strategies.tuning.level_rounds import add_sums, read_histogram
from fedbucket.client.privacy.input_statistics import describe_residuals
from fedbucket.networks.pytorch.scaling.observation import measure_slopes
from fedbucket.networks.tasks.level_results import warn_of_totals
from fedbucket.protocol.clipping import read_clipping
from fedbucket.protocol.level import Level, OutputLevel, count_step_rounds, read_level
from fedbucket.protocol.settings import read_federation
from fedbucket.protocol.weights import layout
from fedbucket.studies.propose.start import first_model
from tests.support.federations.connected import EXAMPLES, run_successfully
from tests.support.neural.raw_data import WideAndDeep

pytestmark = pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")


def plan(folder, model, loss, **options):
    file = fedbucket.new_from_model(folder / "study", model, EXAMPLES, loss=loss, **options)
    settings = read_federation(file)
    return settings, first_model(None, settings, file.with_name("initial.safetensors"))


LOSSES = {
    "squared": (functional.mse_loss, 95),
    "without broadcasting": (lambda output, y: torch.dot(output.squeeze(1) - y, output.squeeze(1) - y) / 2, 95),
    "absolute": (functional.l1_loss, 100),
    "huber": (nn.HuberLoss(delta=1000), 100),
    "with a code for missing": (lambda output, y: ((output - y) * (y != -1)).square().mean(), 100),
    "risks": (functional.binary_cross_entropy_with_logits, 100),
}


@pytest.mark.parametrize(("loss", "steps"), LOSSES.values(), ids=LOSSES)
def test_only_a_squared_error_has_level_rounds(tmp_path, loss, steps):
    settings, model = plan(tmp_path, nn.Linear(3, 1), loss)
    assert count_step_rounds(settings, layout.layout_of(model)) == steps


def test_a_model_without_scaling_stops_an_older_site_too(tmp_path):
    settings, model = plan(tmp_path, nn.Linear(3, 1), functional.mse_loss, pretrained=["bias"])
    assert read_clipping(settings, layout.layout_of(model)).phase == "histogram"
    assert layout.layout_of(model).metadata["phase"] == "first-histogram"


@pytest.mark.parametrize("build", [WideAndDeep, lambda: nn.Linear(3, 1, bias=False)])
def test_a_model_that_cannot_be_moved_gets_a_warning_instead(tmp_path, build):
    settings, model = plan(tmp_path, build(), functional.mse_loss)
    assert count_step_rounds(settings, layout.layout_of(model)) == 100
    (notice,) = warn_of_totals(read_level(layout.layout_of(model).metadata))
    assert "not to be used" in notice.sentence


def imitate_rounds(targets, noise_sd, own=100.0, after=torch.clone):
    """Return the level of a model that predicts after(own), after five rounds whose noise happens to be 0."""

    def average(output):
        moved = torch.zeros(len(targets), dtype=torch.float64) + own + output.shift / output.slope
        columns = (targets - after(moved).numpy(), targets, measure_slopes(moved, after(moved)).numpy())
        level = Level(layer="", outputs=(output,))
        return describe_residuals(level, *(column[:, None] for column in columns)).mean(axis=0)

    output = read_histogram(average(OutputLevel()), noise_sd, rounds_left=4)
    for _ in range(4 if output.bound else 0):
        output = add_sums(output, average(output), noise_sd)
    return Level(layer="", outputs=(output,))


def with_tail(share, amount):
    targets = np.resize([40.0, 160.0], 1000)
    targets[: round(1000 * share)] = amount
    return targets


def test_a_tail_within_the_bound_is_restored():
    level = imitate_rounds(with_tail(0.04, 1100), noise_sd=0.005)
    assert level.outputs[0].shift == pytest.approx(40, rel=0.05)
    assert not list(warn_of_totals(level))


def test_a_right_total_stays():
    assert imitate_rounds(with_tail(0, 0), noise_sd=0.005).outputs[0].shift == 0


@pytest.mark.parametrize(
    ("targets", "noise_sd", "reason"),
    [
        (with_tail(0.01, 1e5), 0.005, "beyond the bound"),
        (with_tail(0.005, 1e4), 0.005, "may hide a few"),
        (with_tail(0, 0), 0.1, "noise hides"),
        (with_tail(0, 0), 0.3, "could not measure"),
    ],
)
def test_a_doubtful_total_is_not_to_be_used(targets, noise_sd, reason):
    (notice,) = warn_of_totals(imitate_rounds(targets, noise_sd))
    assert reason in notice.detail


def test_the_noise_of_rare_hospital_stays_hides_their_total():
    output = OutputLevel(bound=11.2, rounds=4, near=0.001, far=-0.009, size=0.32, noise_sd=0.026)  # its total was 0.80
    (notice,) = warn_of_totals(Level(layer="", outputs=(output,)))
    assert "noise hides" in notice.detail


STAYS = np.resize([0.0] * 7 + [1.0, 1.0, 2.0], 1000)
OWN = torch.linspace(-2, 1, 1000)


@pytest.mark.parametrize(
    ("own", "after"), [(OWN, torch.relu), (OWN - 1, functional.softplus), (OWN, functional.leaky_relu)]
)
def test_a_total_is_restored_behind_an_activation(own, after):
    assert after(own).mean() < 0.7 * STAYS.mean()
    (output,) = imitate_rounds(STAYS, 0.001, own, after).outputs
    assert after(own + output.shift / output.slope).mean() == pytest.approx(STAYS.mean(), rel=0.05)


@pytest.mark.parametrize(
    "after", [torch.exp, torch.sigmoid, lambda own: 100 * own, lambda own: 100 * own.relu(), lambda own: own.abs() / 2]
)
def test_a_total_is_withheld_behind_any_other_function(after):
    level = imitate_rounds(STAYS, 0.001, OWN, after)
    (notice,) = warn_of_totals(level)
    assert level.outputs[0].shift == 0
    assert "could not measure" in notice.detail


def draw_costs(rows=4000):
    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(rows, 2, generator=generator)
    is_admitted = torch.rand(rows, 2, generator=generator) < 0.03
    return inputs, torch.tensor([1, 1000]) * (5 + inputs + 100 * is_admitted)


@pytest.mark.lengthy
def test_two_long_tails_add_up_despite_dropout(tmp_path):
    inputs, costs = draw_costs()
    model = nn.Sequential(nn.Linear(2, 8), nn.Dropout(0.3), nn.ReLU(), nn.Linear(8, 2))
    options = {"epsilon": 8, "rounds": 30, "baselines": False, "quiet": True, "micro_batch": 4096}
    run = fedbucket.simulate(model, {"north": (inputs, costs)}, functional.mse_loss, out=tmp_path, **options)
    assert (run.model().eval()(inputs).sum(dim=0) / costs.sum(dim=0)).tolist() == pytest.approx([1, 1], abs=0.1)
    assert run.summary["level_shifts"][1]["noise_sd"] > 100 * run.summary["level_shifts"][0]["noise_sd"]
    assert "moved the output by" in (tmp_path / "report.html").read_text()
    assert "30 rounds, 0 bad" in run_successfully("verify", tmp_path)
