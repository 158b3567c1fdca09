"""Hugging Face models in a study: import and export of PEFT adapters, and a ResNet with frozen batch norms."""

import json

import pytest
import torch
from click.testing import CliRunner

from fedbucket.networks.pytorch.model_weights.first_model import first_model_of, initial_model
from fedbucket.networks.pytorch.user_task.task import load_task
from fedbucket.protocol.errors import InvalidTensorFile, TaskError
from fedbucket.protocol.model_file import PERSONALIZED
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.weights import layout
from fedbucket.studies.propose.start import first_model
from fedbucket.ui.cli import main
from tests.support.neural.tasks import final_metrics, make_task, study, train_rounds

transformers = pytest.importorskip("transformers", reason="transformers is not installed")
peft = pytest.importorskip("peft", reason="peft is not installed")
pytestmark = pytest.mark.lengthy

TASK = """
import torch
from peft import LoraConfig, get_peft_model
from transformers import GPT2Config, GPT2LMHeadModel

def base():
    with torch.random.fork_rng([]):
        torch.manual_seed(0)
        return GPT2LMHeadModel(GPT2Config(vocab_size=12, n_embd=16, n_layer=1, n_head=2, bos_token_id=0,
        eos_token_id=0))

def model():
    return get_peft_model(base(), LoraConfig(r=2, lora_alpha=ALPHA, target_modules=["c_attn"], fan_in_fan_out=True))

def data(source, split):
    return [{"input_ids": [row % 12, 3, 4], "labels": [-100, -100, 4]} for row in range(32)]
"""
# Appended to TASK, this code redefines `model` to add a linear head.
ADD_HEAD = """
lora_model = model

def model():
    return torch.nn.ModuleDict({"body": lora_model(), "head": torch.nn.Linear(2, 2)})
"""


def write_task(folder, alpha=8, extra_code=""):
    path = folder / f"task{alpha}.py"
    path.write_text(TASK.replace("ALPHA", str(alpha)) + extra_code)
    return load_task(path)


def export(task, module, folder, metadata=None):
    weights = {name: tensor.detach().numpy() for name, tensor in module.state_dict().items()}
    (folder / "model.safetensors").write_bytes(layout.dump(weights, metadata or {}))
    arguments = ["export", str(folder / "model.safetensors"), "--to", "peft", "--task", str(task.path)]
    result = CliRunner().invoke(main, [*arguments, "--out", str(folder / "adapter")])
    assert result.exit_code == 0, result.output
    return folder / "adapter"


def test_private_adapter_loads_in_peft_and_in_a_federation(tmp_path):
    task = write_task(tmp_path)
    settings = study("dp-sgd", examples=32, rounds=1)
    trained = train_rounds(task, settings).eval()
    adapter = export(task, trained, tmp_path)
    tokens = torch.tensor([[1, 3, 4]])
    loaded = peft.PeftModel.from_pretrained(task.module.base(), adapter).eval()
    assert torch.equal(loaded(input_ids=tokens).logits, trained(input_ids=tokens).logits)
    assert not torch.equal(loaded(input_ids=tokens).logits, task.module.base().eval()(input_ids=tokens).logits)
    for source in (adapter, adapter / "adapter_model.safetensors"):
        initial = layout.load(first_model_of(task, settings, source))
        for name, weight in initial.items():
            assert "lora_" in name
            assert (trained.state_dict()[name].numpy() == weight).all()
    with pytest.raises(TaskError, match=r"lora_alpha is 8, model\(\) has 4"):
        first_model_of(write_task(tmp_path, alpha=4), settings, adapter)
    with pytest.raises(InvalidTensorFile, match="--task"):
        first_model(None, settings, adapter)  # loads the weights without a task


def test_a_head_beside_the_adapter_is_exported_and_loaded_too(tmp_path):
    task = write_task(tmp_path, extra_code=ADD_HEAD)
    module = task.model(seed=5)
    adapter = export(task, module, tmp_path)
    initial = layout.load(first_model_of(task, study("none"), adapter))
    assert (initial["head.weight"] == module["head"].weight.detach().numpy()).all()


def test_personalised_adapter_starts_no_private_federation(tmp_path):
    task = write_task(tmp_path)
    export(task, task.model(seed=5), tmp_path)  # leaves files with ordinary permissions, which the next export replaces
    adapter = export(task, task.model(seed=5), tmp_path, {PERSONALIZED: "a"})  # personalised for the site "a"
    permissions = {path.stat().st_mode & 0o777 for path in adapter.iterdir()}
    assert permissions == {0o600}
    peft.PeftModel.from_pretrained(task.module.base(), adapter)
    for source in (adapter, adapter / "adapter_model.safetensors"):
        with pytest.raises(InvalidTensorFile, match="personalised"):
            first_model_of(task, study("dp-sgd", examples=32), source)
    assert first_model_of(task, study("none"), adapter)


def test_a_pickled_adapter_is_not_read(tmp_path):
    (tmp_path / "adapter_model.bin").write_bytes(b"\x80\x02")  # the first bytes of a pickle
    with pytest.raises(InvalidTensorFile, match=r"expected adapter_model\.safetensors"):
        first_model_of(write_task(tmp_path), study("none"), tmp_path)


def resnet():
    config = transformers.ResNetConfig(embedding_size=8, hidden_sizes=[8, 16], depths=[1, 1], layer_type="basic")
    with torch.random.fork_rng([]):
        torch.manual_seed(0)
        model = transformers.ResNetForImageClassification(config)
    for layer in model.modules():
        if isinstance(layer, torch.nn.BatchNorm2d):
            layer.requires_grad_(requires_grad=False)
    return model


def images(*_):
    """Return constant images, whose pixels are -1 for class 0 and +1 for class 1."""
    pixel_by_label = {0: -1.0, 1: 1.0}
    labels = [0, 1] * 16
    return [{"pixel_values": torch.full((3, 16, 16), pixel_by_label[label]), "labels": label} for label in labels]


@pytest.mark.parametrize("privacy", ["none", "example"])
def test_a_resnet_with_frozen_batch_norms_trains(privacy):
    settings = study(privacy, examples=32, rounds=12, learning_rate=0.2)
    assert final_metrics(make_task(model=resnet, data=images), settings)["accuracy"] == 1


def test_buffers_are_listed_only_for_a_server_optimizer():
    """A server optimizer, such as FedAvgM's momentum, must know the buffers, because it only averages them."""
    task = make_task(model=resnet, data=images)
    plain = study("none")
    momentum = FederationSettings.model_validate_json(
        json.dumps(plain.model_dump(mode="json") | {"strategy": {"name": "fedavgm"}})
    )
    assert "buffers" not in layout.layout_of(initial_model(task, plain)).metadata
    buffer_names = json.loads(layout.layout_of(initial_model(task, momentum)).metadata["buffers"])
    buffer_paths = [name.split(".") for name in buffer_names]
    assert {attribute for *_, attribute in buffer_paths} == {"running_mean", "running_var"}


CLASSIFIER = """
import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForSequenceClassification

def model():
    base = AutoModelForSequenceClassification.from_pretrained({base!r}, num_labels={classes})
    return get_peft_model(base, LoraConfig(task_type="SEQ_CLS", r=2, init_lora_weights=False))

def data(source, split):
    return None
"""


@pytest.mark.parametrize(("classes", "has_pooler", "needs_base"), [(2, True, False), (3, True, True), (2, False, True)])
def test_an_exported_classifier_loads_without_further_arguments(tmp_path, classes, has_pooler, needs_base):
    """The base is exported too if the saved encoder lacks a pooler, or its default of two classes does not fit."""
    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 8}
    encoder = transformers.BertModel(transformers.BertConfig(vocab_size=12, **sizes), add_pooling_layer=has_pooler)
    encoder.save_pretrained(tmp_path / "encoder")
    (tmp_path / "task.py").write_text(CLASSIFIER.format(base=str(tmp_path / "encoder"), classes=classes))
    task = load_task(tmp_path)
    trained = task.model(seed=5).eval()
    tokens = torch.tensor([[1, 3, 4]])
    adapter = export(task, trained, tmp_path)
    loaded = peft.AutoPeftModelForSequenceClassification.from_pretrained(adapter).eval()
    torch.testing.assert_close(loaded(input_ids=tokens).logits, trained(input_ids=tokens).logits, atol=1e-8, rtol=1e-5)
    assert (adapter / "base").exists() == needs_base
