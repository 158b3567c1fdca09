"""Which tensors a new study takes as pretrained, which layers it centres, and where their rates start."""

import json

import pytest
import torch
from torch import nn

import fedbucket
from fedbucket.networks.pytorch.model_weights.first_model import initial_model
from fedbucket.networks.pytorch.user_task.task import task_of
from fedbucket.networks.tasks.pretrained import find_pretrained
from fedbucket.networks.tasks.tensor_roles import count_noised_weights
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.settings import read_federation
from fedbucket.protocol.weights import layout
from fedbucket.studies.propose.start import first_model
from tests.support.federations.connected import EXAMPLES
from tests.support.federations.tuned import tuned_settings

TRAINED = ("0.bias", "0.weight", "1.bias", "1.weight", "2.bias", "2.weight")


@torch.no_grad()
def build_pretrained():
    """Layer 0 is clearly trained, layers 1 and 2 only slightly, and layer 3 is a new head."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(64, 64), nn.LayerNorm(64), nn.Linear(64, 64), nn.Linear(64, 2))
    model[0].weight += 0.03 * torch.randn(64, 1) * torch.randn(64)
    model[1].weight += 0.01 * torch.randn(64)
    model[2].weight += 0.01 * torch.randn(64, 64)
    return model


def plan(folder, model, changes=None, **options):
    """Return a new study's settings and its model 0."""
    file = fedbucket.new_from_model(folder / "study", model, EXAMPLES, **options)
    settings = read_federation(file, changes)
    return settings, first_model(None, settings, file.with_name("initial.safetensors"))


def read_plan(model, name):
    return json.loads(layout.layout_of(model).metadata[name])


def test_pretrained_tensors_take_small_uncentred_steps(tmp_path, capsys):
    settings, model = plan(tmp_path, build_pretrained())
    assert settings.strategy.pretrained == TRAINED
    assert "pretrained: 6 of 8" in capsys.readouterr().err
    expected = dict.fromkeys(TRAINED, 0.00075) | {"3.weight": 0.006, "3.bias": 0.06}
    assert read_plan(model, "rates")["rates"] == pytest.approx(expected, rel=0.05)
    assert [layer["name"] for layer in read_plan(model, "centres")["layers"]] == ["3"]


def test_a_task_is_judged_when_its_first_model_is_built():
    task = task_of({"model": build_pretrained, "data": lambda *_: None}, version="")
    model = initial_model(task, tuned_settings())
    assert read_plan(model, "rates")["pretrained"] == list(TRAINED)


def test_an_explicit_rate_holds_for_all_tensors(tmp_path):
    _, model = plan(tmp_path, build_pretrained(), learning_rate=0.002)
    assert set(read_plan(model, "rates")["rates"].values()) == {0.002}


def test_choosing_the_usual_rate_gets_a_warning(tmp_path, capsys):
    plan(tmp_path, build_pretrained(), learning_rate=0.015)
    assert "can erase" in capsys.readouterr().err


def test_a_fixed_rate_is_small_too(tmp_path):
    settings, _ = plan(tmp_path, build_pretrained(), self_tuning=False)
    assert settings.strategy.learning_rate == pytest.approx(0.00075, rel=0.05)


def build_fresh():
    torch.manual_seed(0)
    return nn.ModuleDict({"codes": nn.Embedding(30, 4), "first": nn.Linear(4, 8), "norm": nn.BatchNorm1d(8)})


@pytest.mark.parametrize(
    ("choice", "is_scaled", "is_shrunk", "is_converted"),
    [
        (None, True, True, True),
        (True, False, False, False),
        ("codes", True, False, True),
        (["first.*", "norm"], False, True, False),
    ],
)
def test_the_user_overrules_the_guess_everywhere(tmp_path, choice, is_scaled, is_shrunk, is_converted):
    _, model = plan(tmp_path, build_fresh(), pretrained=choice)
    weights = layout.load(model)
    assert ("first.input_scaling.scale" in weights) == is_scaled
    assert (weights["codes.weight"].std() < 0.1) == is_shrunk
    assert ("norm.converted_to_group_norm" in weights) == is_converted
    assert ("codes.weight" in read_plan(model, "rates")["pretrained"]) != is_shrunk


def test_false_overrules_a_model_that_looks_trained(tmp_path, capsys):
    _, model = plan(tmp_path, build_pretrained(), pretrained=False)
    assert read_plan(model, "rates")["pretrained"] == []
    assert "0.input_scaling.scale" in layout.load(model)
    assert "no tensor is taken as pretrained" in capsys.readouterr().err


@pytest.mark.parametrize(("choice", "names"), [(None, TRAINED), (False, ()), (["3"], ("3.bias", "3.weight"))])
def test_the_rates_of_fedavg_follow_the_choice(tmp_path, choice, names):
    _, model = plan(tmp_path, build_pretrained(), epsilon=None, local_epochs=1, pretrained=choice)
    assert tuple(read_plan(model, "rates")["pretrained"]) == names


@pytest.mark.parametrize("choice", [1, [0], ["encoder"]])
def test_a_wrong_choice_is_refused(tmp_path, choice):
    with pytest.raises(SettingsError, match="pretrained"):
        plan(tmp_path, build_fresh(), pretrained=choice)


@pytest.mark.parametrize("initialise", [None, nn.init.xavier_uniform_, nn.init.kaiming_normal_, nn.init.orthogonal_])
def test_small_new_layers_are_not_taken_as_pretrained(initialise):
    torch.manual_seed(0)
    for inputs, outputs in [(3, 16), (16, 2), (32, 1), (20, 20), (64, 10)] * 5:
        layer = nn.Linear(inputs, outputs).requires_grad_(requires_grad=False)
        if initialise:
            initialise(layer.weight)
        assert find_pretrained({name: weight.numpy() for name, weight in layer.named_parameters()}) == []


def test_an_unknown_name_is_refused(tmp_path):
    with pytest.raises(SettingsError, match=r"'9\.weight'"):
        plan(tmp_path, build_pretrained(), {"strategy.pretrained": ["9.weight"]})


@pytest.mark.parametrize(
    "draw", [nn.init.uniform_, nn.init.normal_, nn.init.orthogonal_, nn.init.zeros_, nn.init.trunc_normal_]
)
def test_fresh_matrices_are_never_taken_as_pretrained(draw):
    trained = {"base.weight": build_pretrained()[0].weight.detach().numpy()}
    shapes = 10 * [(16, 16), (1, 64), (2, 128), (8, 300), (500, 16), (32, 16, 3, 3), (3, 3, 16, 32)]
    fresh = {f"{number}.weight": draw(torch.empty(shape)).numpy() for number, shape in enumerate(shapes)}
    assert find_pretrained(fresh) == []
    assert find_pretrained(fresh | trained) == ["base.weight"]


def test_a_short_training_is_recognised():
    torch.manual_seed(0)
    layer = nn.Linear(128, 128)
    weights = {name: tensor.numpy() for name, tensor in layer.state_dict().items()}
    assert find_pretrained(weights) == []
    optimizer = torch.optim.Adam(layer.parameters(), 5e-4)
    for inputs in torch.randn(100, 32, 128):
        optimizer.zero_grad()
        nn.functional.mse_loss(layer(inputs), 10 * torch.randn(32, 128)).backward()
        optimizer.step()
    assert find_pretrained(weights) == ["bias", "weight"]


def test_a_faint_trace_needs_two_matrices():
    torch.manual_seed(0)
    weights = {name: (torch.randn(256, 256) + 0.1 * torch.randn(256, 1) * torch.randn(256)).numpy() for name in "ab"}
    assert find_pretrained({"a": weights["a"]}) == []
    assert find_pretrained(weights) == ["a", "b"]


def test_only_plain_unshared_linear_layers_are_centred(tmp_path):
    others = [nn.Linear(4, 4, bias=False), nn.Conv1d(4, 4, 1), nn.MultiheadAttention(4, 2), *[nn.Linear(4, 4)] * 2]
    _, model = plan(tmp_path, nn.Sequential(nn.Linear(4, 4), *others))
    assert [layer["name"] for layer in read_plan(model, "centres")["layers"]] == ["0"]


def test_arrays_keep_the_common_rate(tmp_path):
    _, model = plan(tmp_path, {"weight": torch.zeros(2, 3).numpy(), "bias": torch.zeros(2).numpy()})
    assert layout.layout_of(model).metadata.keys() == {"federation", "round"}


def test_buffers_do_not_count_in_a_forecast(tmp_path):
    module = nn.Sequential(fedbucket.Standardize(3), nn.Linear(3, 1))
    module.register_buffer("table", torch.ones(50_000))
    settings, model = plan(tmp_path, module)
    assert count_noised_weights(settings, layout.layout_of(model)) == 4
