"""Scripts' studies without noise: FedAvg with local epochs, and one exact step per round."""

import copy
import warnings

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import fedbucket
from fedbucket.networks.pytorch.local_epochs.target_scale import OutputScale, adapt_output_layer
from fedbucket.networks.pytorch.user_task.task import task_of
from fedbucket.networks.tasks.local_rates import chooses_local_rates
from fedbucket.protocol.errors import ConsentRefused, SettingsError, TaskError
from fedbucket.protocol.settings import read_federation
from fedbucket.reports.content.study_notices import list_setting_notices, list_study_notices
from fedbucket.studies.approve.study_text import describe_study
from fedbucket.studies.propose.changes import describe_changes
from tests.support.data.tables import table_settings
from tests.support.federations.connected import EXAMPLES, Federation, poll, run_successfully

FEDAVG = {"epsilon": None, "local_epochs": 1}
QUICK = {"baselines": False, "quiet": True}

pytestmark = pytest.mark.filterwarnings("ignore:.*no differential privacy")


def draw(rows, shift=0.0):
    inputs = torch.randn(rows, 3, generator=torch.Generator().manual_seed(rows)) + shift
    return inputs, inputs @ torch.tensor([[1.5], [-1.0], [0.0]])


def draw_patients(rows):
    generator = torch.Generator().manual_seed(rows)
    inputs = torch.randn(rows, 3, generator=generator)
    times = -torch.rand(rows, generator=generator).log() / (1.5 * inputs[:, 0]).exp()
    end = times.quantile(0.3)
    return inputs, torch.stack([times.clamp(max=end), (times < end).float()], dim=1)


def cox(risks, targets):
    order = targets[:, 0].argsort(descending=True)
    risks = risks[order, 0]
    events = targets[order, 1]
    return -((risks - risks.logcumsumexp(0)) * events).sum() / events.sum()  # 0/0 in a batch without events


SITES = {site: draw(rows, shift=rows / 100) for site, rows in EXAMPLES.items()}


def create(folder, model=None, sites=EXAMPLES, **options):
    return read_federation(fedbucket.new_from_model(folder / "loop", model or nn.Linear(3, 1), sites, **options))


def test_a_masked_round_equals_handwritten_fedprox_with_batch_statistics(tmp_path):
    model = nn.Sequential(nn.BatchNorm1d(3), nn.Linear(3, 1))
    create(tmp_path, model, epsilon=None, local_epochs=3, batch_size=300, learning_rate=0.1, proximal=20)
    federation = Federation(tmp_path)
    federation.answer_round(lambda site, round_: round_.train(model, SITES[site], nn.MSELoss()))

    states = []
    denominators = []
    for inputs, targets in SITES.values():
        local = copy.deepcopy(model)
        optimizer = torch.optim.AdamW(local.parameters(), 0.1)
        for _ in range(3):
            optimizer.zero_grad()
            pairs = zip(local.parameters(), model.parameters(), strict=True)
            penalty = 10 * sum((weight - start.detach()).square().sum() for weight, start in pairs)
            (nn.MSELoss()(local(inputs), targets) + penalty).backward()
            optimizer.step()
        states.append(local.state_dict())
        moments = {name: optimizer.state[weight]["exp_avg_sq"] for name, weight in local.named_parameters()}
        denominators.append({name: moments.get(name, torch.ones(3)).sqrt().numpy() for name in local.state_dict()})
    for name in ("0.running_mean", "0.running_var", "0.weight", "1.weight"):
        weights = [rows * site[name] for rows, site in zip(EXAMPLES.values(), denominators, strict=True)]
        expected = np.average([state[name].numpy() for state in states], axis=0, weights=weights)
        assert federation.model(1)[name] == pytest.approx(expected, abs=1e-4)


@pytest.mark.lengthy
@pytest.mark.parametrize("local_epochs", [None, 1])
def test_real_sites_train_the_rehearsed_model(tmp_path, local_epochs):
    model = nn.Linear(3, 1)
    options = {"epsilon": None, "local_epochs": local_epochs, "rounds": 2}
    create(tmp_path, model, **options)
    federation = Federation(tmp_path)
    flat = {site: (inputs, targets[:, 0]) for site, (inputs, targets) in SITES.items()}  # MSELoss would broadcast
    for _ in range(2):
        federation.answer_round(lambda site, round_: round_.train(model, flat[site], nn.MSELoss()))
    rehearsed = fedbucket.simulate(model, SITES, nn.MSELoss(), **options, **QUICK).model()
    assert federation.model(2)["weight"] == pytest.approx(rehearsed.weight.detach().numpy(), abs=1e-5)


@pytest.mark.parametrize("sites", [2, 3])
def test_defaults_mask_from_three_sites_and_state_no_epsilon(tmp_path, capsys, sites):
    settings = create(tmp_path, sites=dict(list(EXAMPLES.items())[:sites]), **FEDAVG)
    assert (settings.rounds, settings.strategy.name, settings.train.schedule) == (20, "fedavg", "linear")
    assert (settings.secure_aggregation is not None) == (sites == 3)
    assert ("exact update" in str(list_study_notices(settings))) == (sites == 2)
    assert not list_setting_notices(settings)
    assert "ε" not in capsys.readouterr().err


@pytest.mark.parametrize(
    ("options", "remedy"),
    [
        ({"local_epochs": 1}, "dp-sgd"),
        ({"batch_size": 8}, "local_epochs"),
        ({"epsilon": None, "proximal": 0.1}, "local_epochs"),
        ({"epsilon": None, "local_epochs": 0}, "local_epochs"),
        (FEDAVG | {"self_tuning": True}, "leave it out"),
        (FEDAVG | {"untrained": ["bias"]}, "requires_grad"),
        (FEDAVG | {"model": {"w": np.zeros(3)}}, "--weights"),
    ],
)
def test_conflicting_options_name_the_remedy(tmp_path, options, remedy):
    with pytest.raises(SettingsError, match=remedy):
        create(tmp_path, **options)
    assert not (tmp_path / "loop").exists()


def test_a_private_study_cannot_ask_for_exact_updates(tmp_path):
    create(tmp_path)
    with pytest.raises(SettingsError, match=r"exact_updates.*--init FILE"):
        read_federation(tmp_path / "loop/federation.toml", {"train.exact_updates": "local-epochs"})


@pytest.mark.parametrize(
    ("old", "new", "error"),
    [('mechanisms = ["none"]', 'mechanisms = ["dp-sgd"]', ConsentRefused), ("exact_updates =", "#", TaskError)],
)
def test_nothing_is_sent_without_both_the_consent_and_the_setting(tmp_path, old, new, error):
    create(tmp_path, **FEDAVG)
    federation = Federation(tmp_path, edit=lambda text: text.replace(old, new))
    with pytest.raises(error):
        poll(federation.connect()).train(nn.Linear(3, 1), SITES["north"], nn.MSELoss())
    assert not federation.uploads()


def test_a_site_is_told_of_unusable_answers_and_unused_examples(tmp_path, caplog):
    create(tmp_path, **FEDAVG)
    round_ = poll(Federation(tmp_path).connect())
    with pytest.raises(TaskError, match=r"round\.train"):
        round_.submit(round_.weights)
    with pytest.raises(TaskError, match="one output"):
        round_.train(nn.Linear(3, 1), SITES["north"])
    assert round_.train(nn.Linear(3, 1), draw(400), nn.MSELoss())
    assert "first 300 of 400" in caplog.text


@pytest.mark.parametrize("epsilon", [4, None])
def test_one_step_refuses_a_cox_loss_and_names_local_epochs(tmp_path, epsilon):
    create(tmp_path, epsilon=epsilon)
    with pytest.raises(TaskError, match="local_epochs"):
        poll(Federation(tmp_path).connect()).train(nn.Linear(3, 1), draw_patients(300), cox)


def test_batches_of_one_are_refused_only_for_a_loss_that_compares_rows(tmp_path):
    create(tmp_path, **FEDAVG, batch_size=1)
    round_ = poll(Federation(tmp_path).connect())
    with pytest.raises(TaskError, match="larger batch_size"):
        round_.train(nn.Linear(3, 1), draw_patients(300), cox)
    assert round_.train(nn.Linear(3, 1), SITES["north"], nn.MSELoss())


@pytest.mark.lengthy
def test_a_cox_model_learns_its_hazard_ratio_from_raw_inputs():
    def draw_raw(rows):
        inputs, targets = draw_patients(rows)
        return 500 + 100 * inputs, targets

    model = nn.Sequential(fedbucket.Standardize(3), nn.Linear(3, 1))
    sites = {f"site-{rows}": draw_raw(rows) for rows in (321, 322, 323)}  # the last batches often have no event
    inputs, targets = draw_raw(60)
    run = fedbucket.simulate(model, sites, cox, test=(inputs, targets), **FEDAVG, **QUICK)
    scaler, linear = run.model()
    assert (100 * linear.weight[0, 0] / scaler.scale[0]).item() == pytest.approx(1.5, abs=0.25)
    assert f"{cox(run.model()(inputs), targets).item():.2f}" in "\n".join(run.describe())


def test_a_contrastive_model_gets_a_batch_loss_and_no_accuracy(tmp_path):
    def contrastive(embeddings, labels):
        distances = torch.cdist(embeddings, embeddings)
        return torch.where(labels[:, None] == labels, distances, (1 - distances).relu()).square().mean()

    model = nn.Linear(3, 4)
    inputs, _ = draw(100)
    examples = inputs, (inputs[:, 0] > 0).long()
    create(tmp_path, model, rounds=1, **FEDAVG)
    federation = Federation(tmp_path)
    federation.answer_round(lambda _, round_: round_.train(model, examples, contrastive))
    measures = federation.connect().evaluate(model, examples, contrastive)
    trained = federation.connect().final_model().load_into(model)
    assert measures["loss"] == pytest.approx(contrastive(trained(inputs), examples[1]).item())
    assert "accuracy" not in measures


def test_a_summed_loss_is_measured_per_example(tmp_path):
    model = nn.Linear(3, 1)
    create(tmp_path, model, rounds=1, **FEDAVG)
    federation = Federation(tmp_path)
    federation.answer_round(lambda site, round_: round_.train(model, SITES[site], nn.MSELoss()))
    summed = federation.connect().evaluate(model, draw(50), nn.MSELoss(reduction="sum"))
    assert summed["loss"] == pytest.approx(federation.connect().evaluate(model, draw(50), nn.MSELoss())["loss"])


@pytest.mark.parametrize("learning_rate", [None, 0.0025])
def test_pretrained_weights_take_small_steps_unless_a_rate_is_given(learning_rate):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(32, 32), nn.Linear(32, 1))
    model[0].weight.data += 0.1 * torch.randn(32, 1) @ torch.randn(1, 32)
    sites = {"north": (torch.randn(20, 32), torch.randn(20, 1))}
    run = fedbucket.simulate(model, sites, nn.MSELoss(), rounds=1, learning_rate=learning_rate, **FEDAVG, **QUICK)
    steps = [(new.weight - old.weight).abs().median().item() for new, old in zip(run.model(), model, strict=True)]
    if learning_rate is None:  # Adam's first step has the size of its rate
        assert steps[0] < steps[1] / 10
        assert f"{steps[0]:.2g} for pretrained weights" in str(run.result.methods)
    else:
        assert steps == pytest.approx([learning_rate] * 2, rel=0.01)


def test_a_frozen_base_must_be_the_agreed_one(tmp_path):
    model = nn.Sequential(nn.Linear(3, 3).requires_grad_(requires_grad=False), nn.Linear(3, 1))
    create(tmp_path, model, **FEDAVG)
    federation = Federation(tmp_path)
    assert poll(federation.connect()).train(model, SITES["north"], nn.MSELoss())
    model[0].weight += 1
    with pytest.raises(TaskError, match="frozen"):
        poll(federation.connect("south")).train(model, SITES["south"], nn.MSELoss())


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize(("rows", "width"), [(800, 32), (240, None)])
def test_rare_events_at_small_sites_keep_their_total(rows, width):
    torch.manual_seed(1)
    inputs = torch.randn(rows, 5)
    events = (torch.rand(rows, 1) < (inputs[:, :1] - (4 if width else 2.5)).sigmoid()).float()
    model = nn.Sequential(nn.Linear(5, width), nn.ReLU(), nn.Linear(width, 1)) if width else nn.Linear(5, 1)
    run = fedbucket.simulate(model, (inputs, events), nn.BCEWithLogitsLoss(), sites=4, **FEDAVG, **QUICK)
    assert run.model()(inputs).sigmoid().sum().item() == pytest.approx(events.sum().item(), rel=0.2)


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize(("mean", "spread"), [(5, 1), (2000, 10), (3e5, 1e5)])
def test_a_regression_reaches_targets_in_their_own_unit(mean, spread):
    sites = {site: (inputs, mean + spread * targets) for site, (inputs, targets) in SITES.items()}
    model = fedbucket.simulate(nn.Linear(3, 1), sites, nn.MSELoss(), **FEDAVG, **QUICK).model()
    inputs, targets = draw(500, shift=1.5)
    errors = (model(inputs) - mean) / spread - targets
    assert errors.square().mean() < 0.1 * targets.var()


@pytest.mark.parametrize(
    ("last", "loss", "is_scaled"),
    [
        (nn.Flatten(), nn.L1Loss(), True),
        (nn.Identity(), nn.PoissonNLLLoss(), False),
        (nn.Softplus(), nn.MSELoss(), False),
    ],
)
def test_only_a_layer_that_outputs_the_target_gets_a_larger_rate(last, loss, is_scaled):
    model = nn.Sequential(nn.Linear(3, 4), nn.Linear(4, 1), last)
    task = task_of({"model": lambda: model, "data": print, "loss": loss}, version="")
    scale = adapt_output_layer(
        task, model, TensorDataset(draw(20)[0], torch.full((20, 1), 50.0)), "cpu", may_centre=False
    )
    assert scale == (OutputScale((2, 3), pytest.approx(50, abs=2)) if is_scaled else None)


@pytest.mark.lengthy
def test_a_cox_loss_is_measured_although_a_batch_has_no_event():
    inputs, targets = draw_patients(1100)
    targets[:, 1] = targets[:, 0] == targets[:, 0].min()
    sites = {"a": draw_patients(60), "b": draw_patients(70)}
    with warnings.catch_warnings(action="ignore"):  # one round learns little
        run = fedbucket.simulate(nn.Linear(3, 1), sites, cox, test=(inputs, targets), rounds=1, **FEDAVG, **QUICK)
    assert run.summary["metrics"]["federated"]["loss"] > 1


def test_a_review_does_not_understate_what_changes(tmp_path):
    automatic = create(tmp_path, **FEDAVG)
    after_table = str(describe_changes(table_settings(), automatic))
    assert "the code decides what is read" in after_table
    assert "no longer read" not in after_table
    assert "rates follow from the model" in str(describe_study(automatic, brief=False)["Settings"])
    fixed = read_federation(tmp_path / "loop/federation.toml", {"train.learning_rate": 0.01})
    (change,) = describe_changes(automatic, fixed)
    assert str(change) == "A learning rate of 0.01 replaces the automatic rates"


def test_a_new_task_has_these_rates(tmp_path):
    run_successfully("new", tmp_path / "study", "--no-privacy")
    settings = read_federation(tmp_path / "study/federation.toml")
    assert chooses_local_rates(settings)


@pytest.mark.lengthy
def test_two_targets_of_different_sizes_are_both_learned():
    def draw_two(rows):
        inputs, targets = draw(rows)
        return inputs, torch.cat([3e5 + 5e4 * targets, inputs[:, 2:]], dim=1)

    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 16), nn.ReLU(), nn.Linear(16, 2))
    run = fedbucket.simulate(model, {"a": draw_two(200), "b": draw_two(210)}, nn.MSELoss(), **FEDAVG, **QUICK)
    inputs, targets = draw_two(500)
    unexplained = (run.model()(inputs) - targets).square().mean(dim=0) / targets.var(dim=0)
    assert unexplained.tolist() == pytest.approx([0, 0], abs=0.15)


@pytest.mark.parametrize(("largest", "epochs", "is_warned"), [(2400, 1, True), (2200, 1, False), (2400, None, False)])
def test_local_epochs_at_unequal_sites_get_a_warning(tmp_path, capsys, largest, epochs, is_warned):
    sizes = {"city": largest, "hill": 60}
    fedbucket.new_from_model(tmp_path / "loop", nn.Linear(3, 1), sizes, epsilon=None, local_epochs=epochs)
    assert ("Leave out local_epochs" in capsys.readouterr().err) == is_warned
