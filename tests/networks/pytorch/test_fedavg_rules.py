"""What a site computes under `train.fedavg_version = 2`, and under textbook FedAvg."""

import copy

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import fedbucket
from fedbucket.networks.pytorch.local_epochs.gradient_descent import EpochPlan, fit
from fedbucket.networks.pytorch.model_weights.first_model import initial_model
from fedbucket.protocol.moment_weights import locate_tensors
from fedbucket.protocol.settings import TrainSettings, read_federation
from fedbucket.protocol.weights import layout
from tests.support.federations.connected import EXAMPLES
from tests.support.neural.checkpoints import Saves
from tests.support.neural.tasks import assignment, make_task, trainer
from tests.support.settings import PRIVATE, federation_settings

FEDAVG = {"epsilon": None, "local_epochs": 1}
QUICK = {"baselines": False, "quiet": True}
VERSION_2 = {"optimizer": "adamw", "batch_size": 10, "moment_weights": True, "fedavg_version": 2}

pytestmark = pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")


def study(train=None, **sections):
    """Return a study in which alder plans ten steps at 5/3 of the rate, instead of its own four."""
    sizes = {"alder": 40, "birch": 200, "cedar": 60}
    roster = [{"id": site, "examples": size} for site, size in sizes.items()]
    return federation_settings(rounds=8, client=roster, train=VERSION_2 | (train or {}), **sections)


def test_only_version_2_changes_the_digest():
    first = study({"fedavg_version": 1})
    assert b"fedavg_version" not in first.to_bytes()
    assert study().sha256 != first.sha256


def train_round(build, rows, settings, round_=0):
    """Return model 0, and what alder learns from it."""
    task = make_task(model=build, data=lambda *_: TensorDataset(*rows))
    model = initial_model(task, settings)
    return model, trainer(task, settings)(assignment(settings, model, round_))


def draw(rows):
    inputs = torch.randn(rows, 3, generator=torch.Generator().manual_seed(rows))
    return inputs, (inputs[:, 0] > 0).long()


def build_normalised():
    return nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Dropout(0.3), nn.Linear(4, 2))


def test_a_small_site_takes_its_planned_steps_at_its_rate():
    rows = torch.ones(40, 3), torch.zeros(40, dtype=torch.long)  # equal rows, so their order does not matter
    model, learned = train_round(lambda: nn.Linear(3, 2), rows, study({"learning_rate": 0.03}))

    reference = nn.Linear(3, 2)
    reference.load_state_dict({name: torch.tensor(array) for name, array in layout.load(model).items()})
    optimizer = torch.optim.AdamW(reference.parameters(), 0.05, weight_decay=0)
    for _ in range(10):
        optimizer.zero_grad()
        nn.functional.cross_entropy(reference(rows[0]), rows[1]).backward()
        optimizer.step()
    np.testing.assert_allclose(learned.weights["bias"], reference.bias.detach(), atol=1e-5)
    # The site's factor only makes up for its steps, so it must not lower the moment weight.
    second_moment = optimizer.state[reference.bias]["exp_avg_sq"] / (1 - 0.999**10)
    place = locate_tensors(layout.layout_of(model))["bias"]
    np.testing.assert_allclose(learned.moment_weights[place], 1024 * second_moment.sqrt(), rtol=1e-3)


@pytest.mark.parametrize("rows", [40, 31, 12])
def test_missing_and_dropped_rows_do_not_shorten_the_plan(monkeypatch, rows):
    taken = []
    monkeypatch.setattr(
        "fedbucket.networks.pytorch.local_epochs.gradient_descent.LocalOptimizer.step",
        lambda _, rate_share: taken.append(1),
    )
    train_round(build_normalised, draw(rows), study())
    assert len(taken) == 10


@pytest.mark.parametrize(("round_", "is_fixed"), [(5, False), (6, True), (7, True)])
def test_batch_statistics_are_fixed_in_the_last_quarter(round_, is_fixed):
    model, learned = train_round(build_normalised, draw(40), study(), round_)
    before = layout.load(model)
    assert np.array_equal(learned.weights["1.running_mean"], before["1.running_mean"]) == is_fixed
    assert not np.array_equal(learned.weights["1.weight"], before["1.weight"])


def test_a_layer_without_statistics_still_drops_a_single_row():
    def build():
        return nn.Sequential(nn.BatchNorm1d(3, track_running_stats=False), nn.Linear(3, 2))

    _, learned = train_round(build, draw(31), study(), round_=7)
    assert np.isfinite(learned.weights["1.weight"]).all()


def test_no_rule_applies_under_differential_privacy():
    def build():
        return nn.Sequential(nn.Embedding(5, 3), nn.Linear(3, 2))

    rows = torch.arange(40) % 5, torch.arange(40) % 2
    first, second = (train_round(build, rows, study({"fedavg_version": n}, privacy=PRIVATE), 7)[1] for n in (1, 2))
    assert second.moment_weights is None
    np.testing.assert_array_equal(second.difference["0.weight"], first.difference["0.weight"])


class NextWord(nn.Module):
    def __init__(self, tying):
        super().__init__()
        self.tying = tying
        self.table = nn.EmbeddingBag(6, 4) if tying == "bag" else nn.Embedding(6, 4, sparse=tying == "sparse")
        self.other = nn.Embedding(6, 4)
        self.output = nn.Linear(4, 6)
        if tying == "layer":
            self.output.weight = self.table.weight
        if tying == "tables":
            self.other.weight = self.table.weight

    def forward(self, words):
        hidden = self.table(words).reshape(-1, 4) + self.other(words[:, 0])
        return hidden @ self.table.weight.T if self.tying == "forward" else self.output(hidden)


@pytest.mark.parametrize(
    ("tying", "plain"),
    [
        ("none", {"table.weight", "other.weight"}),
        ("bag", {"table.weight", "other.weight"}),
        ("sparse", {"table.weight", "other.weight"}),
        ("tables", {"table.weight", "other.weight"}),
        ("layer", {"other.weight"}),
        ("forward", {"other.weight"}),
    ],
)
def test_only_a_lookup_table_keeps_the_plain_mean(tying, plain):
    words = torch.arange(40) % 6
    rows = words[:, None], (words + 1) % 6
    model, learned = train_round(lambda: NextWord(tying), rows, study())
    places = locate_tensors(layout.layout_of(model))
    assert {name for name, place in places.items() if (learned.moment_weights[place] == 1).all()} == plain


@pytest.mark.lengthy
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_a_compiled_model_gets_the_same_moment_weights():
    def build_compiled():
        model = NextWord("none")
        model.forward = torch.compile(model.forward, backend="aot_eager", dynamic=True)
        model.eval()(rows[0][:2])  # the compiler then has a graph without any hooks
        return model

    words = torch.arange(40) % 6
    rows = words[:, None], (words + 1) % 6
    settings = study({"auto_rates": True, "learning_rate": 0.0025})
    _, compiled = train_round(build_compiled, rows, settings)
    _, eager = train_round(lambda: NextWord("none"), rows, settings)
    np.testing.assert_allclose(compiled.moment_weights, eager.moment_weights, rtol=1e-3)


@pytest.mark.parametrize("micro_batch", [None, 5])
def test_a_partial_epoch_resumes_from_every_step(micro_batch):
    task = make_task(model=build_normalised, data=lambda *_: None)
    settings = TrainSettings(optimizer="adamw", learning_rate=0.1, batch_size=10, micro_batch=micro_batch)

    def train(checkpointer):
        module = task.model(seed=0)
        losses = fit(
            task, module, TensorDataset(*draw(31)), settings, 0, 1, "cpu", checkpointer, plan=EpochPlan(steps=8)
        ).losses
        return losses, module.state_dict()

    whole = Saves()
    losses, weights = train(whole)
    assert len(whole.saved) == 8
    assert len(losses) == 3
    for checkpoint in whole.saved:
        resumed_losses, resumed = train(Saves(checkpoint))
        assert resumed_losses == losses
        torch.testing.assert_close(resumed, weights, rtol=0, atol=0)


def test_a_partial_epoch_reports_the_mean_loss_of_its_own_rows():
    task = make_task(model=lambda: nn.Linear(3, 2), data=lambda *_: None)
    rows = TensorDataset(torch.ones(35, 3), torch.zeros(35, dtype=torch.long))
    settings = TrainSettings(learning_rate=1e-9, batch_size=10)
    whole, partial = fit(task, task.model(seed=0), rows, settings, 0, 1, "cpu", plan=EpochPlan(steps=5)).losses
    assert partial == pytest.approx(whole)


def draw_events(rows, rate):
    return torch.zeros(rows, 1), (torch.arange(rows) < rate * rows).float()[:, None]


@pytest.mark.lengthy
def test_the_events_of_small_sites_count_by_their_number():
    sites = {"city": draw_events(1280, 0.05), "hill": draw_events(128, 0.5), "lake": draw_events(128, 0.5)}
    torch.manual_seed(0)
    run = fedbucket.simulate(nn.Linear(1, 1), sites, nn.BCEWithLogitsLoss(), **FEDAVG, **QUICK)
    assert run.model().bias.sigmoid().item() == pytest.approx(192 / 1536, rel=0.12)
    assert "tiny-sites" not in [notice.code for notice in run.result.notices]


def draw_site(site, has_equal_rows):
    rows = EXAMPLES[site]
    inputs = torch.randn(1 if has_equal_rows else rows, 3, generator=torch.Generator().manual_seed(rows))
    inputs = inputs.expand(rows, 3)
    return inputs, inputs[:, :1] * rows / 100


def train_textbook(model, sites, rounds, epochs, batch_size, rate):
    """Algorithm 1 of McMahan et al. (2017), with the batches in the rows' order."""
    for _ in range(rounds):
        states = []
        for inputs, targets in sites.values():
            local = copy.deepcopy(model)
            optimizer = torch.optim.SGD(local.parameters(), rate)
            for _ in range(epochs):
                for batch in torch.arange(len(inputs)).split(batch_size):
                    optimizer.zero_grad()
                    nn.functional.mse_loss(local(inputs[batch]), targets[batch]).backward()
                    optimizer.step()
            states.append(local.state_dict())
        shares = [len(inputs) / sum(EXAMPLES.values()) for inputs, _ in sites.values()]
        for name, weight in model.state_dict().items():
            weight.copy_(sum(share * state[name] for share, state in zip(shares, states, strict=True)))
    return model.state_dict()


@pytest.mark.lengthy
@pytest.mark.parametrize(("batch_size", "has_equal_rows"), [(300, False), (32, True)])
def test_sgd_is_the_textbook_method(batch_size, has_equal_rows):
    """The batches' order cannot matter if a batch has all rows, or if all rows are equal."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 5), nn.Tanh(), nn.Linear(5, 1))
    sites = {site: draw_site(site, has_equal_rows) for site in EXAMPLES}
    options = {"optimizer": "sgd", "learning_rate": 0.02, "rounds": 3, "local_epochs": 2, "batch_size": batch_size}
    run = fedbucket.simulate(model, sites, nn.MSELoss(), epsilon=None, **options, **QUICK)
    expected = train_textbook(model, sites, rounds=3, epochs=2, batch_size=batch_size, rate=0.02)
    torch.testing.assert_close(run.model().state_dict(), expected, rtol=0, atol=1e-5)


def test_a_textbook_study_has_no_further_settings(tmp_path, capsys):
    options = FEDAVG | {"optimizer": "sgd", "learning_rate": 0.03}
    file = fedbucket.new_from_model(tmp_path / "loop", nn.Linear(3, 1), EXAMPLES, **options)
    expected = TrainSettings(learning_rate=0.03, batch_size=32, exact_updates="local-epochs")
    assert read_federation(file).train == expected
    assert "SGD has the constant rate 0.03" in " ".join(capsys.readouterr().err.split())


@pytest.mark.parametrize(
    ("options", "blamed"),
    [
        (FEDAVG | {"optimizer": "sgd"}, "learning_rate"),
        (FEDAVG | {"optimizer": "SGD", "learning_rate": 0.1}, "optimizer"),
        (FEDAVG | {"optimizer": torch.optim.SGD, "learning_rate": 0.1}, "optimizer"),
        ({"optimizer": "sgd", "learning_rate": 0.1}, "local_epochs=1"),
    ],
)
def test_a_wrong_optimizer_is_refused(tmp_path, options, blamed):
    with pytest.raises(fedbucket.FedbucketError, match=blamed):
        fedbucket.new_from_model(tmp_path / "loop", nn.Linear(3, 1), EXAMPLES, **options)
    assert not (tmp_path / "loop").exists()


def test_a_sampled_site_keeps_the_plan_of_the_whole_roster():
    rows = draw(40)
    _, sampled = train_round(lambda: nn.Linear(3, 2), rows, study(round={"sample": 2}))
    _, unsampled = train_round(lambda: nn.Linear(3, 2), rows, study())
    np.testing.assert_array_equal(sampled.weights["weight"], unsampled.weights["weight"])
