"""Batch and spectral normalisation under privacy: the model that is loaded is the model that was trained.

`study` takes the kind of privacy: DP per "example" or per "client", "dp-sgd", or "none".
"""

import numpy as np
import pytest
import torch
from click.testing import CliRunner
from safetensors.torch import load
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

import fedbucket
from fedbucket.comparisons.baselines.networks.convergence import train_to_convergence
from fedbucket.comparisons.baselines.networks.work import StepLimit
from fedbucket.networks.pytorch.model_weights.first_model import initial_model
from fedbucket.networks.pytorch.model_weights.weights import arrays_of, load_into
from fedbucket.networks.pytorch.peft.peft_export import save_adapter
from fedbucket.networks.pytorch.privacy.batch_norm import convert_batch_norms
from fedbucket.networks.pytorch.user_task.task import load_task
from fedbucket.networks.tasks.normalisation import GROUPS, count_treatments
from fedbucket.protocol.errors import InvalidTensorFile, TaskError, UnsupportedModel
from fedbucket.protocol.settings import TrainSettings
from fedbucket.protocol.weights import layout
from fedbucket.ui.cli import main
from tests.support.neural.tasks import assignment, make_task, separable, study, train_rounds, trainer

X, Y = separable()
SPECTRAL_NORMS = [nn.utils.spectral_norm, nn.utils.parametrizations.spectral_norm]


def task_with(middle, **functions):
    def model():
        return nn.Sequential(nn.Linear(4, 8), middle(), nn.Linear(8, 2))

    return make_task(model=model, data=lambda *_: TensorDataset(X, Y), **functions)


def untrained():
    return nn.BatchNorm1d(8)


def pretrained():
    """Return a layer that counts as pretrained, because its statistics differ from their initial values."""
    layer = untrained()
    layer.running_var.fill_(0.5)
    return layer


def measure_spectral_norm(layer):
    """Return the largest singular value of the matrix that a linear layer without a bias applies."""
    return torch.linalg.matrix_norm(layer(torch.eye(8)), ord=2).item()


def treatments(model):
    """Count a model file's batch norms by treatment: replaced by GroupNorm ("group"), or fixed ("stored")."""
    return count_treatments(layout.load(model), keeps_statistics=True)


@pytest.mark.parametrize(
    ("layer", "choice", "expected"),
    [
        (untrained, "auto", {"group": 1}),
        (pretrained, "auto", {"stored": 1}),
        (untrained, "stored", {"stored": 1}),
        (pretrained, "group", {"group": 1}),
        (lambda: nn.Sequential(untrained(), pretrained()), "auto", {"group": 1, "stored": 1}),
        # A frozen layer keeps its stored statistics, whatever the choice.
        (lambda: untrained().requires_grad_(requires_grad=False), "group", {"stored": 1}),
        (lambda: nn.BatchNorm1d(8, affine=False, track_running_stats=False), "auto", {"group": 1}),
    ],
)
@pytest.mark.parametrize("privacy", ["example", "client"])
@pytest.mark.lengthy
def test_batch_normalisation_trains_without_an_edit(layer, choice, expected, privacy):
    task = task_with(layer)
    settings = study(privacy, rounds=6, learning_rate=0.5, batch_norm=choice)
    assert treatments(initial_model(task, settings)) == expected
    module = train_rounds(task, settings).eval()
    accuracy = (module(X).argmax(1) == Y).float().mean()
    assert accuracy > 0.8


def test_initial_weights_decide_the_treatment_for_every_site():
    task = task_with(untrained)
    settings = study("example")
    model = initial_model(task, settings, arrays_of(task_with(pretrained).model(0).state_dict()))
    assert treatments(model) == {"stored": 1}
    assert trainer(task, settings)(assignment(settings, model)).difference["1.weight"].any()


@pytest.mark.parametrize("privacy", ["none", "example"])
def test_a_converted_model_stays_converted_as_initial_weights(privacy):
    converted = layout.load(initial_model(task_with(untrained), study("example")))
    assert treatments(initial_model(task_with(untrained), study(privacy), converted)) == {"group": 1}


def test_batch_norm_is_kept_without_privacy_and_in_baselines():
    task = task_with(untrained)
    assert "1.running_mean" in layout.load(initial_model(task, study("none")))
    stop_after_one_step = StepLimit(1)
    adam = TrainSettings(optimizer="adam", learning_rate=0.01, batch_size=64)
    baseline = train_to_convergence(task, [TensorDataset(X, Y)], adam, 0, "cpu", stop_after_one_step)
    assert baseline[1].running_mean.any()


@pytest.mark.parametrize(("sent", "agreed"), [("stored", "group"), ("group", "stored")])
def test_a_site_refuses_another_treatment_than_the_agreed_one(sent, agreed):
    task = task_with(pretrained)
    settings = study("example", batch_norm=agreed)
    with pytest.raises(UnsupportedModel, match="layer '1'"):
        trainer(task, settings)(assignment(settings, initial_model(task, study("example", batch_norm=sent))))


@pytest.mark.parametrize("groups", [0, 3, 1.0, [1, 2]])
def test_impossible_groups_in_a_file_are_refused(groups):
    valid_file = initial_model(task_with(untrained), study("example"))
    arrays = layout.load(valid_file) | {f"1.{GROUPS}": np.array(groups)}
    with pytest.raises(InvalidTensorFile, match="divides the 8 channels"):
        load_into(task_with(untrained).model(0), layout.dump(arrays, {}))


def test_custom_train_keeps_the_stored_statistics():
    variances = []

    def train(model, *_):
        model.train()(X)
        model[0].bias.data += 1
        variances.extend(model[1].running_var.tolist())

    train_rounds(task_with(pretrained, train=train), study("client", rounds=1))
    assert set(variances) == {0.5}


@pytest.mark.lengthy
def test_adapter_with_a_converted_layer_is_refused(tmp_path):
    from peft import LoraConfig, get_peft_model

    def model():
        adapter = LoraConfig(target_modules=["0"], modules_to_save=["1", "2"])
        return get_peft_model(task_with(untrained).model(0), adapter)

    task = make_task(model=model, data=lambda *_: TensorDataset(X, Y))
    settings = study("example", rounds=1)
    assert "cannot record" in str(trainer(task, settings).run_preflight(settings))
    with pytest.raises(TaskError, match="cannot record"):
        save_adapter(task, train_rounds(task, settings), tmp_path)


class NormAndActivation(nn.BatchNorm2d):
    def forward(self, x):
        return super().forward(x).relu()


class InstanceNormAndActivation(nn.InstanceNorm2d):
    def forward(self, x):
        return super().forward(x).relu()


@pytest.mark.parametrize(
    ("layer", "expected"),
    [
        (NormAndActivation(8), lambda x: functional.group_norm(x, num_groups=2).relu()),  # four channels per group
        (nn.InstanceNorm2d(8, track_running_stats=True), functional.instance_norm),
        (InstanceNormAndActivation(8, track_running_stats=True), lambda x: functional.instance_norm(x).relu()),
    ],
)
def test_converted_layer_keeps_its_other_behaviour(layer, expected):
    convert_batch_norms(layer, "auto")
    layer.eval()
    images = X.view(3, 8, 4, 4)
    torch.testing.assert_close(layer(images), expected(images))


@pytest.mark.parametrize("privacy", ["example", "dp-sgd", "none"])
@pytest.mark.parametrize("norm", SPECTRAL_NORMS)
@pytest.mark.lengthy
def test_a_loaded_layer_has_the_spectral_norm_one(norm, privacy):
    task = task_with(lambda: norm(nn.Linear(8, 8, bias=False)))
    module = train_rounds(task, study(privacy)).eval()
    assert measure_spectral_norm(module[1]) == pytest.approx(1, abs=1e-3)


@pytest.mark.parametrize("norm", SPECTRAL_NORMS)
def test_spectral_vectors_are_recomputed_on_loading(norm):
    task = task_with(lambda: norm(nn.Linear(8, 8, bias=False)))
    # Change the normalised layer's weight, so that the stored singular vectors no longer match it.
    stale = {
        name: -array.T if array.shape == (8, 8) else array
        for name, array in arrays_of(task.model(0).state_dict()).items()
    }
    module = task.model(seed=1)
    load_into(module, layout.dump(stale, {}))
    module.eval()
    assert measure_spectral_norm(module[1]) == pytest.approx(1, abs=1e-3)
    # A model file leaves out the singular vectors, so torch's own loader refuses it.
    with pytest.raises(RuntimeError, match="Missing key"):
        module.load_state_dict(load(initial_model(task, study("example"))))


def lost_buffer_warning(buffer_name):
    """Return the part of the warning that lists the buffers whose changes are lost, if it lists only this buffer."""
    return f"privacy: {buffer_name}."


class Centred(nn.Module):
    """Training changes the buffer `centre`, but not the buffer `constant`."""

    def __init__(self):
        super().__init__()
        self.centre = nn.Buffer(torch.zeros(8))
        self.constant = nn.Buffer(torch.ones(8))
        self.layer = nn.utils.parametrizations.spectral_norm(nn.Linear(8, 8))

    def forward(self, x):
        if self.training:
            self.centre.lerp_(x.detach().mean(0), 0.1)
        return self.layer(x - self.centre)


@pytest.mark.parametrize("privacy", ["example", "client", "none"])
def test_the_preflight_names_the_buffers_whose_changes_are_lost(privacy):
    settings = study(privacy)
    training = trainer(task_with(Centred), settings)
    notes = str(training.run_preflight(settings))
    if privacy == "none":
        assert lost_buffer_warning("1.centre") not in notes
    else:
        assert lost_buffer_warning("1.centre") in notes


@pytest.mark.parametrize(
    ("position", "privacy", "choice", "variance", "warns"),
    [
        (0, "example", "auto", 1, True),
        (0, "example", "stored", 1, True),
        (0, "example", "auto", 2, False),
        (1, "example", "auto", 1, False),
        (0, "none", "auto", 1, False),
    ],
)
def test_the_preflight_warns_of_inputs_that_stay_unscaled(position, privacy, choice, variance, warns):
    """Under DP, a batch norm on the inputs cannot learn their scale. A stored variance of 2 marks it as pretrained."""

    def model():
        layer = nn.BatchNorm1d(4)
        layer.running_var.fill_(variance)
        return nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 2)).insert(position, layer)

    task = make_task(model=model, data=lambda *_: TensorDataset(X, Y))
    settings = study(privacy, batch_norm=choice)
    notes = str(trainer(task, settings).run_preflight(settings))
    has_warning = "normalisation of the inputs" in notes
    assert has_warning == warns


COUNTING_MODEL = """

class Counting(torch.nn.Linear):
    def forward(self, x):
        if self.training:
            self.calls += 1
        return super().forward(x)

def model():
    layer = Counting(8, 2)
    layer.register_buffer("calls", torch.zeros(()))
    return layer
"""


@pytest.mark.lengthy
@pytest.mark.parametrize("unit", ["example", "client"])
def test_lost_buffer_warns_in_check_summary_and_report(tmp_path, monkeypatch, unit):
    monkeypatch.chdir(tmp_path)
    CliRunner().invoke(main, ["new", "study", "--epsilon", "4", "--sites", "2"])
    task = tmp_path / "study/task.py"
    task.write_text(task.read_text() + COUNTING_MODEL)
    draft = tmp_path / "study/federation.toml"
    draft.write_text(draft.read_text().replace("self_tuning = true", "self_tuning = false"))  # too few rounds for it
    if unit == "client":
        for file in (tmp_path / "study").rglob("*.toml"):
            file.write_text(file.read_text().replace('"example"', '"client"').replace("add-or-remove", "replace-one"))
    checked = CliRunner().invoke(main, ["check", "study/clients/hospital-a.toml"]).output
    warning_lines = [line for line in checked.splitlines() if line.startswith("warning: ")]
    assert any("calls" in line for line in warning_lines), checked
    run = fedbucket.run("study", changes={"rounds": 1}, simulate=True, baselines=False, quiet=True)
    assert lost_buffer_warning("calls") in run.summary["model_warnings"][0]
    assert lost_buffer_warning("calls") in (tmp_path / run.place / "report.html").read_text()


NORMALISED_MODEL = """

def model():
    trained = torch.nn.BatchNorm1d(8)
    trained.running_var.fill_(2.0)
    hidden = torch.nn.utils.parametrizations.spectral_norm(torch.nn.Linear(8, 16))
    return torch.nn.Sequential(trained, hidden, torch.nn.BatchNorm1d(16), torch.nn.GRUCell(16, 2))
"""


@pytest.mark.lengthy
def test_run_reports_the_conversion_and_loading_needs_it(tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    CliRunner().invoke(main, ["new", "study", "--epsilon", "4"])
    task = tmp_path / "study/task.py"
    task.write_text(task.read_text() + NORMALISED_MODEL)
    run = fedbucket.run("study", changes={"rounds": 2}, simulate=True, baselines=False, quiet=True)
    assert run.summary["batch_norm"] == {"group": 1, "stored": 1}
    assert "GroupNorm in" in caplog.text
    assert "replaced by GroupNorm" in (tmp_path / run.place / "report.html").read_text()
    file = tmp_path / run.place / "model.safetensors"
    rows = torch.tensor(np.loadtxt("study/data/test.csv", delimiter=",", skiprows=1, dtype="f"))
    module = fedbucket.load(file, task)
    inputs = rows[:, :8]
    labels = rows[:, -1]
    is_correct = module(inputs).argmax(1) == labels
    accuracy = is_correct.double().mean().item()
    assert accuracy == pytest.approx(run.summary["metrics"]["federated"]["accuracy"])
    with pytest.raises(RuntimeError, match=GROUPS):
        load_task(task).model(0).load_state_dict(load(file.read_bytes()))
