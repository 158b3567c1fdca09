"""Where a model trains, and the checks of private training on a GPU."""

import re

import pytest
import torch
from torch import nn
from torch.nn import functional

import fedbucket
from fedbucket.protocol.errors import TaskError, UnsupportedModel
from tests.support.federations.connected import run_successfully
from tests.support.neural.script_site import FEDAVG, PRIVATE, ScriptSite, build_network, collect_warnings, draw_classes
from tests.support.seeded import seed_noise

ROWS = 64


@pytest.mark.parametrize("is_builder", [False, True])
def test_simulate_computes_only_on_the_models_device(gpu, is_builder):
    devices = set()

    def build():
        model = build_network().to(gpu.name)
        model.register_forward_hook(lambda _, __, output: devices.add(output.device.type))
        return model

    data = draw_classes(ROWS)
    with collect_warnings():
        fedbucket.simulate(build if is_builder else build(), data, sites=2, test=data, baselines=False, **FEDAVG)
    assert devices == {torch.device(gpu.name).type}


@pytest.mark.parametrize("is_builder", [False, True])
def test_training_elsewhere_is_reported_once(gpu, tmp_path, is_builder):
    def build():
        return build_network().to(gpu.name)

    model = build if is_builder else build()
    site = ScriptSite(tmp_path, model, ROWS, "cpu", **FEDAVG)
    with collect_warnings() as texts:
        site.train(model, draw_classes(ROWS))
    (text,) = [text for text in texts if "client.toml" in text]
    assert 'trains on "cpu"' in text
    assert f'device = "{gpu.name}"' in text


def test_private_study_does_not_advise_a_device_without_float64(mps, tmp_path):
    model = build_network().to(mps.name)
    with collect_warnings() as texts:
        ScriptSite(tmp_path, model, ROWS, "cpu", **PRIVATE).train(model, draw_classes(ROWS))
    (text,) = [text for text in texts if "client.toml" in text]
    assert "float64" in text
    assert "device =" not in text


def test_a_device_without_its_index_is_the_same(gpu, tmp_path):
    model = build_network().to(gpu.name)
    with collect_warnings() as texts:
        ScriptSite(tmp_path, model, ROWS, gpu.name.partition(":")[0], **FEDAVG).train(model, draw_classes(ROWS))
    assert [text for text in texts if "client.toml" in text] == []


def test_a_loss_on_another_device_is_refused_before_any_charge(cuda, tmp_path):
    model = build_network().to(cuda.name)
    offsets = torch.zeros(3, device=cuda.name)
    site = ScriptSite(tmp_path, model, ROWS, "cpu", **PRIVATE)
    with collect_warnings() as texts, pytest.raises(TaskError, match="same device"):
        site.train(model, draw_classes(ROWS), lambda output, target: functional.cross_entropy(output + offsets, target))
    assert site.federation.count_charges() == 0
    assert any("client.toml" in text for text in texts)
    if cuda.rules:
        cuda.rules.refusals.clear()


def test_a_tasks_default_device_is_refused(gpu, tmp_path):
    run_successfully("new", tmp_path / "starter", "--epsilon", 8)
    with torch.device(gpu.name), pytest.raises(fedbucket.FedbucketError, match="set_default_device"):
        fedbucket.run(tmp_path / "starter", out=tmp_path / "out", simulate=True, quiet=True)


class Overwriting(nn.Module):
    """It writes into a reshaped tensor, which vmap gets wrong."""

    def __init__(self):
        super().__init__()
        self.convolution = nn.Conv2d(2, 4, 3)
        self.head = nn.Linear(144, 3)

    def forward(self, images):
        features = self.convolution(images)
        features.reshape(len(features), -1)[:, :100] = 0
        return self.head(features.flatten(1))


def use_plain_mean(text):
    return re.sub(r"(?ms)^\[strategy\].*?(?=^\[)", '[strategy]\nname = "fedavg"\n\n', text)


def test_a_wrong_fast_gradient_is_noticed(cuda, tmp_path):
    def find_step(device):
        torch.manual_seed(0)
        model = Overwriting().to(device)
        data = (torch.randn(1, 2, 8, 8).repeat(ROWS, 1, 1, 1), torch.zeros(ROWS, dtype=torch.int64))
        with seed_noise("devices"), collect_warnings():
            site = ScriptSite(tmp_path, model, ROWS, device, use_plain_mean, epsilon=8, rounds=1, clip_norm=1)
            return torch.from_numpy(site.train(model, data)["head.weight"]) - model.head.weight.cpu()

    expected = find_step("cpu")
    assert (find_step(cuda.name) - expected).norm() < 0.01 * expected.norm()


def test_dropout_keeps_the_fast_path(cuda, tmp_path):
    model = nn.Sequential(nn.Linear(4, 32), nn.Dropout(), nn.Linear(32, 3)).to(cuda.name)
    site = ScriptSite(tmp_path, model, ROWS, cuda.name, **PRIVATE)
    assert [notice for notice in site.client.check(model, draw_classes(ROWS)) if "vmap" in str(notice)] == []


def build_block(inputs, outputs):
    layers = []
    for width in (inputs, outputs):
        layers += [nn.Conv2d(width, outputs, 3, padding=1), nn.GroupNorm(4, outputs), nn.ReLU()]
    return nn.Sequential(*layers)


class UNet(nn.Module):
    calls = 0  # fedbucket cannot reset a class attribute

    def __init__(self, keeps_state):
        super().__init__()
        self.keeps_state = keeps_state
        self.down = nn.ModuleList([build_block(1, 8), build_block(8, 16), build_block(16, 32), build_block(32, 64)])
        self.up = nn.ModuleList([build_block(96, 32), build_block(48, 16), build_block(24, 8)])
        self.head = nn.Conv2d(8, 1, 1)

    def forward(self, images):
        skipped = []
        for block in self.down[:-1]:
            skipped.append(block(images))
            images = functional.max_pool2d(skipped[-1], 2)
        images = self.down[-1](images)
        for block in self.up:
            enlarged = functional.interpolate(images, scale_factor=2, mode="bilinear")
            images = block(torch.cat([enlarged, skipped.pop()], dim=1))
        UNet.calls += self.keeps_state
        return self.head(images) * (1 + 0.02 * UNet.calls)


def train_unet(gpu, folder, keeps_state):
    if gpu.rules:
        gpu.rules.has_tf32 = True
        gpu.rules.has_unordered_sums = True
    torch.manual_seed(0)
    UNet.calls = 0
    model = UNet(keeps_state).to(gpu.name)
    images = torch.randn(4, 1, 32, 32)

    def one_at_a_time(text):
        return text.replace("device = ", "micro_batch = 1\ndevice = ")

    site = ScriptSite(folder, model, len(images), gpu.name, one_at_a_time, epsilon=8, rounds=1)
    with collect_warnings():
        site.train(model, (images, (images > 0).float()), nn.BCEWithLogitsLoss())
    return site


def test_rounding_is_not_taken_for_state(cuda, tmp_path):
    assert train_unet(cuda, tmp_path, keeps_state=False).federation.count_charges() == 1
    assert torch.backends.cudnn.allow_tf32


def test_real_state_is_still_refused(cuda, tmp_path):
    with pytest.raises(UnsupportedModel, match="keeps state"):
        train_unet(cuda, tmp_path, keeps_state=True)
    assert torch.backends.cudnn.allow_tf32
