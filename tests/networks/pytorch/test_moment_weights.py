"""FedAvg weights its mean by the sites' Adam denominators, with and without secure aggregation."""

import copy
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

import fedbucket
from fedbucket.aggregator.strategies import masked, moment_mean
from fedbucket.client import update
from fedbucket.local.disk_limit import DiskLimit
from fedbucket.networks.pytorch.optimizer import LocalOptimizer
from fedbucket.protocol import keys
from fedbucket.protocol.clipping import has_moment_weights
from fedbucket.protocol.errors import UnsupportedModel
from fedbucket.protocol.moment_weights import MOMENT_WEIGHTS, PLAIN_MEAN, locate_tensors
from fedbucket.protocol.records import Receipt
from fedbucket.protocol.settings import read_federation
from fedbucket.protocol.stores import ANY_SIZE, open_store
from fedbucket.protocol.weights import layout
from fedbucket.studies.approve.study_text import describe_study
from fedbucket.studies.propose import initial_weights
from fedbucket.studies.propose.preparation import PreparedStudy
from fedbucket.studies.propose.start import first_model, initial_model_from
from fedbucket.studies.propose.storage import forecast_storage
from tests.support.federations.connected import EXAMPLES, Federation, run_successfully

FEDAVG = {"epsilon": None, "local_epochs": 1}
QUICK = {"baselines": False, "quiet": True}
SETTING = "moment_weights = true"
TURNED_OFF = "[train]\nmoment_weights = false"
OWN_LOOP = "\n\ndef train(model, source, round_):\n    model[0].bias.data += 1\n"

pytestmark = pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")


def build(dtype=torch.float32):
    """Return a model with buffers, tied weights, a frozen weight and one that gets no gradient."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 4), nn.Linear(4, 4), nn.Linear(4, 2))
    model[3].weight = model[2].weight
    model[0].bias.requires_grad = False
    model.spare = nn.Parameter(torch.tensor(1.0))
    return model.to(dtype)


def draw(client, unit=1.0):
    rows = EXAMPLES[client]
    inputs = torch.randn(rows, 4, generator=torch.Generator().manual_seed(rows))
    return inputs, unit * (inputs[:, :2] + 1) * rows / 100


def run_round(folder, model=None, loss_unit=1.0, unit=1.0, edit=lambda text: text, **options):
    model = model or build()
    fedbucket.new_from_model(folder / "loop", model, EXAMPLES, **{**FEDAVG, "secure_aggregation": False, **options})
    federation = Federation(folder, edit=edit)

    def loss(output, target):
        return loss_unit * nn.functional.mse_loss(output.float(), target)

    def answer(client, round_):
        inputs, targets = draw(client, unit)
        round_.train(copy.deepcopy(model), (inputs.to(model[-1].weight.dtype), targets), loss)

    federation.answer_round(answer)
    return federation


def read_model(federation, number):
    return federation.bucket.read(str(keys.Model("loop", number)), limit=ANY_SIZE)


def step_with_pytorch(model, client):
    """Return a site's weight and Adam's denominator after two full batches."""
    (layer,) = copy.deepcopy(model)
    optimizer = torch.optim.AdamW(layer.parameters(), 0.1, weight_decay=0.01)
    inputs, targets = draw(client)
    for _ in range(2):
        optimizer.zero_grad()
        nn.functional.mse_loss(layer(inputs), targets).backward()
        optimizer.step()
    return layer.bias.detach().numpy(), optimizer.state[layer.bias]["exp_avg_sq"].sqrt().numpy()


@pytest.mark.parametrize("is_masked", [False, True])
@pytest.mark.parametrize("is_weighted", [False, True])
def test_the_mean_with_a_chosen_rate_follows_the_formula(tmp_path, is_masked, is_weighted):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 2))
    model[0].bias.data[:] = 1.5  # one site's targets are lower
    options = {"learning_rate": 0.1, "local_epochs": 2, "batch_size": 300, "secure_aggregation": is_masked}
    setting = "[train]" if is_weighted else TURNED_OFF
    federation = run_round(tmp_path, model, edit=lambda text: text.replace("[train]", setting), **options)

    biases, denominators = np.array([step_with_pytorch(model, client) for client in EXAMPLES]).swapaxes(0, 1)
    sizes = np.array([[rows, rows] for rows in EXAMPLES.values()])
    expected = np.average(biases, axis=0, weights=sizes * denominators if is_weighted else sizes)
    assert federation.model(1)["0.bias"] == pytest.approx(expected, abs=1e-5)


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize("options", [{}, {"loss_unit": 1e-12}, {"unit": 1e4}, {"model": build(torch.bfloat16)}])
def test_masks_and_stripes_do_not_change_the_mean(tmp_path, monkeypatch, options):
    plain = run_round(tmp_path / "plain", **options)
    monkeypatch.setattr(masked, "_STRIPE_ELEMENTS", 7)
    monkeypatch.setattr(moment_mean, "_STRIPE_ELEMENTS", 7)
    hidden = run_round(tmp_path / "masked", secure_aggregation=True, **options)
    for federation in (plain, hidden):
        run_successfully("verify", "--parent", federation.bucket.url)
    for name, expected in plain.model(1).items():
        assert hidden.model(1)[name] == pytest.approx(expected, rel=1e-6, abs=1e-6), name
    assert hidden.model(1)["spare"] == 1
    assert np.array_equal(hidden.model(1)["2.weight"], hidden.model(1)["3.weight"])


def test_buffers_keep_the_plain_mean(tmp_path):
    federation = run_round(tmp_path)
    places = locate_tensors(layout.layout_of(read_model(federation, 0)))
    sent = layout.load(federation.upload())[MOMENT_WEIGHTS]
    assert sent[places["1.running_var"]].tolist() == [1] * 4
    assert sent[places["spare"]].tolist() == [2**-10]


@pytest.mark.parametrize("shared", [None, {0: (0, 1)}])
def test_a_step_times_its_denominator_is_the_gradient_at_any_rate_factor(shared):
    weight = torch.zeros(2, 2, requires_grad=True)
    weight.grad = torch.tensor([[3.0, -0.1], [0.5, 40.0]])
    gradient = weight.grad.clone()
    optimizer = LocalOptimizer([weight], "adamw", 0.1, rate_factors=[torch.tensor([2.0, 50.0])], shared=shared)
    optimizer.step()
    assert torch.allclose(weight * optimizer.find_denominator(0), -0.1 * gradient, rtol=1e-4)


@pytest.mark.parametrize(("loss_unit", "size"), [(1e-9, "small"), (1e12, "large"), (1e-3, None), (1e3, None)])
def test_a_site_is_warned_of_gradients_outside_the_range(tmp_path, caplog, loss_unit, size):
    federation = run_round(tmp_path, loss_unit=loss_unit, secure_aggregation=True)
    assert federation.model(1)["4.bias"].min() > 1
    warned = [record.getMessage() for record in caplog.records if "weighted mean" in record.getMessage()]
    assert len(warned) == (len(EXAMPLES) if size else 0)
    assert all(f"too {size}" in text for text in warned)


def test_huge_steps_fit_under_masks(tmp_path):
    bias = run_round(tmp_path, unit=1e8, secure_aggregation=True).model(1)["4.bias"]
    assert bias == pytest.approx([2e8, 2e8], rel=0.5)


def claim_moment_weights(monkeypatch, value):
    """Let north claim one moment weight for all its elements."""
    dump = layout.dump

    def dump_with_claim(tensors, metadata):
        if metadata.get("client") == "north":
            tensors = {**tensors, MOMENT_WEIGHTS: np.full_like(tensors[MOMENT_WEIGHTS], value)}
        return dump(tensors, metadata)

    monkeypatch.setattr(update.layout, "dump", dump_with_claim)


@pytest.mark.parametrize("claim", [-1.0, 3e38])
def test_a_claimed_weight_cannot_move_the_mean_beyond_the_updates(tmp_path, monkeypatch, claim):
    claim_moment_weights(monkeypatch, claim)
    federation = run_round(tmp_path)
    uploads = [federation.bucket.read(str(keys.Answer("loop", site, 0)), limit=ANY_SIZE) for site in EXAMPLES]
    variances = np.array([layout.load(upload)["1.running_var"] for upload in uploads])
    assert (variances.min(axis=0) <= federation.model(1)["1.running_var"]).all()
    assert (variances.max(axis=0) >= federation.model(1)["1.running_var"]).all()


def test_a_weight_that_is_not_finite_is_rejected(tmp_path, monkeypatch):
    claim_moment_weights(monkeypatch, np.nan)
    bucket = run_round(tmp_path).bucket
    receipt = Receipt.from_bytes(bucket.read(str(keys.Receipt("loop", 0, "north")), limit=ANY_SIZE), "receipt")
    assert (receipt.outcome, MOMENT_WEIGHTS in receipt.detail) == ("rejected", True)


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("old", "new", "is_weighted", "is_warned"),
    [
        ("[privacy]", '[strategy]\nname = "fedavgm"\n[privacy]', True, False),
        ("[train]", "[train]\nproximal_mu = 0.1", True, False),
        ("[privacy]", '[strategy]\nname = "median"\n[privacy]', False, True),
        ("[round]", "[round]\nmax_update_norm = 100.0", False, True),
        ('"adamw"', '"sgd"\nlearning_rate = 0.0025', False, False),
        ("[train]", TURNED_OFF, False, False),
    ],
)
def test_which_settings_have_the_weights(tmp_path, old, new, is_weighted, is_warned):
    federation = run_round(tmp_path, edit=lambda text: text.replace(old, new))
    assert (MOMENT_WEIGHTS in layout.load(federation.upload())) == is_weighted
    assert ("doubles the uploads" in federation.start_output) == is_weighted
    assert ("risks can be biased" in federation.start_output) == is_warned
    assert federation.model(1)["4.bias"].tolist() != federation.model(0)["4.bias"].tolist()


@pytest.mark.parametrize(("setting", "is_damped"), [("[train]", False), (TURNED_OFF, True)])
def test_only_the_plain_mean_is_damped(tmp_path, setting, is_damped):
    model = nn.Sequential(nn.Linear(4, 2))
    options = {"rounds": 4, "batch_size": 300, "secure_aggregation": False}
    fedbucket.new_from_model(tmp_path / "loop", model, EXAMPLES, **FEDAVG, **options)
    federation = Federation(tmp_path, edit=lambda text: text.replace("[train]", setting))
    for _ in range(4):  # the gradients are far below the damping
        federation.answer_round(lambda site, round_: round_.train(model, draw(site), lambda out, _: 1e-4 * out.mean()))
    last_step = abs(federation.model(4)["0.bias"] - federation.model(3)["0.bias"]).max()
    assert (last_step < 0.005) == is_damped


def build_pretrained():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 32), nn.Linear(32, 32), nn.Linear(32, 2))
    model[1].weight.data += 0.5 * torch.randn(32, 1) @ torch.randn(1, 32)
    return model


@pytest.mark.parametrize("options", [{"secure_aggregation": True}, {"learning_rate": 0.01}])
def test_pretrained_weights_get_the_weights(tmp_path, capsys, options):
    federation = run_round(tmp_path, build_pretrained(), **options)
    assert has_moment_weights(federation.settings, layout.layout_of(read_model(federation, 1)))
    assert "doubles" in capsys.readouterr().err
    assert "risks can be biased" not in federation.start_output


def test_a_continued_study_keeps_the_weights(tmp_path, monkeypatch):
    torch.manual_seed(0)
    fresh = nn.Sequential(nn.Linear(4, 32), nn.Linear(32, 32), nn.Linear(32, 2))
    federation = run_round(tmp_path, fresh, rounds=1)
    trained = layout.dump({name: weight.numpy() for name, weight in build_pretrained().state_dict().items()}, {})
    monkeypatch.setattr(initial_weights, "_read_trained_model", lambda *_: trained)
    federation.bucket.create(str(keys.InitialModel("loop")), read_model(federation, 0))
    settings = federation.settings
    derivation = SimpleNamespace(earlier=settings)
    prepared = PreparedStudy(settings, (), None, model=read_model(federation, 0), derivation=derivation)
    continued, _ = initial_weights.continue_training(federation.bucket, prepared)
    assert has_moment_weights(settings, layout.layout_of(continued.model))


def test_a_new_head_on_frozen_weights_has_the_weights(tmp_path):
    model = build_pretrained()
    model[:2].requires_grad_(requires_grad=False)
    assert MOMENT_WEIGHTS in layout.load(run_round(tmp_path, model).upload())


def test_a_private_site_sends_no_weights(tmp_path):
    run_successfully("new", tmp_path / "demo", "--epsilon", 4, "--protect", "client", "--rounds", 1)
    file = tmp_path / "demo/federation.toml"
    file.write_text(file.read_text().replace('optimizer = "sgd"', f'optimizer = "adamw"\n{SETTING}'))
    settings = read_federation(file)
    assert settings.train.moment_weights
    assert not has_moment_weights(settings, layout.layout_of(first_model(tmp_path / "demo/task.py", settings)))


def test_a_study_of_finished_weights_ignores_the_setting(tmp_path):
    train = f"[train]\n{SETTING}\noptimizer = 'adamw'\nlearning_rate = 0.01\n"
    federation = Federation(tmp_path, edit=lambda text: text.replace("[privacy]", f"{train}[privacy]"))
    federation.finish_round()
    assert federation.model(1)["w"] == pytest.approx(1)


def create_own_loop(folder):
    run_successfully("new", folder / "demo", "--rounds", 2, "--no-privacy")
    task = folder / "demo/task.py"
    task.write_text(task.read_text() + OWN_LOOP)
    return task, folder / "demo/federation.toml"


@pytest.mark.lengthy
def test_a_task_with_its_own_loop_keeps_the_plain_mean(tmp_path):
    task, file = create_own_loop(tmp_path)
    run_successfully("run", file, "--simulate", "--no-baselines", "--out", tmp_path / "run")
    initial = layout.load(first_model(task, read_federation(file)))
    final = layout.load((tmp_path / "run/model.safetensors").read_bytes())
    assert final["0.bias"] == pytest.approx(initial["0.bias"] + 2)


def test_a_derived_study_remembers_an_own_loop(tmp_path):
    task, file = create_own_loop(tmp_path)
    settings = read_federation(file)
    store = open_store((tmp_path / "bucket").as_uri())
    store.create(str(keys.InitialModel("earlier")), first_model(task, settings))
    derived = initial_model_from(store, "earlier", settings)
    plain = initial_model_from(store, "earlier", read_federation(file, {"train.moment_weights": False}))
    assert not has_moment_weights(settings, layout.layout_of(derived))
    assert PLAIN_MEAN not in layout.layout_of(plain).metadata


def test_a_site_without_weights_refuses_to_upload(tmp_path, monkeypatch):
    monkeypatch.setattr("fedbucket.networks.pytorch.local_epochs.fedavg_update.has_moment_weights", lambda *_: False)
    with pytest.raises(UnsupportedModel, match=r"train\.moment_weights"):
        run_round(tmp_path, secure_aggregation=True)


@pytest.mark.parametrize(("is_masked", "seen"), [(False, "them for each site"), (True, "only their sum")])
def test_the_review_and_the_forecast_state_the_uploads(tmp_path, is_masked, seen):
    federation = run_round(tmp_path, secure_aggregation=is_masked)
    privacy = " ".join(describe_study(federation.settings, brief=True)["Privacy"])
    assert "doubles the uploads" in privacy
    assert seen in privacy
    uploaded = layout.load(federation.upload())
    actual = sum(array.nbytes for array in uploaded.values())
    assert forecast_storage(federation.settings, layout.layout_of(read_model(federation, 0))).update == actual


def test_a_local_run_allows_for_the_larger_updates(tmp_path):
    file = fedbucket.new_from_model(tmp_path / "loop", build(), EXAMPLES, secure_aggregation=False, **FEDAVG)
    limit = DiskLimit(SimpleNamespace(is_lasting=True), "loop", EXAMPLES, keep_bytes=10**9)
    assert limit.estimate_peak_bytes(read_federation(file), 1000) == 21 * 1000 + 20 * 3 * 2000


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize("rate", [None, 0.02])
def test_risks_are_calibrated_at_unequal_event_rates(rate):
    def draw_patients(rows, event_rate):
        events = (torch.arange(rows) < event_rate * rows).float()[:, None]
        return torch.randn(rows, 6) + events * torch.linspace(-0.7, 0.7, 6), events

    torch.manual_seed(0)
    sites = {f"site-{number}": draw_patients(300, share) for number, share in enumerate((0.0, 0.03, 0.07, 0.5))}
    model = nn.Sequential(nn.Linear(6, 16), nn.ReLU(), nn.Linear(16, 1))
    study = fedbucket.simulate(model, sites, nn.BCEWithLogitsLoss(), learning_rate=rate, **FEDAVG, **QUICK)
    inputs, events = (torch.cat(parts) for parts in zip(*sites.values(), strict=True))  # no sampling error
    assert (study.model()(inputs).sigmoid().sum() / events.sum()).item() == pytest.approx(1, abs=0.12)
    methods = study.result.methods
    assert "Adam denominators" in methods
    assert "added to Adam's denominator" not in methods


@pytest.mark.lengthy
def test_channels_in_small_units_are_learned():
    torch.manual_seed(0)
    levels = torch.randn(1600, 2, 1)
    inputs = (levels + 0.3 * torch.randn(1600, 2, 6)) * torch.tensor([[30.0], [1.0]]) + torch.tensor([[100.0], [2.0]])
    labels = (levels[:, 1, 0] > 0).long()
    model = nn.Sequential(nn.Conv1d(2, 8, 3), nn.BatchNorm1d(8), nn.ReLU(), nn.Flatten(), nn.Linear(32, 2))
    study = fedbucket.simulate(model, (inputs[:1200], labels[:1200]), sites=3, **FEDAVG, **QUICK)
    assert (study.model().eval()(inputs[1200:]).argmax(dim=1) == labels[1200:]).float().mean() > 0.85
