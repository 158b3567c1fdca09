"""An exported adapter gives the trained model's outputs, or the preflight warns and `export` refuses."""

from unittest.mock import patch

import pytest
import torch
from click.testing import CliRunner

from fedbucket.networks.pytorch.model_weights.first_model import first_model_of, initial_model
from fedbucket.networks.pytorch.model_weights.weights import load_into
from fedbucket.networks.pytorch.user_task.task import load_task
from fedbucket.protocol.weights import layout
from fedbucket.ui.cli import main
from tests.support.neural.tasks import study, trainer

transformers = pytest.importorskip("transformers", reason="transformers is not installed")
peft = pytest.importorskip("peft", reason="peft is not installed")
pytestmark = [pytest.mark.lengthy, pytest.mark.filterwarnings("ignore::UserWarning")]

TOKENS = torch.tensor([[1, 3, 4, 9], [7, 2, 2, 5]])
TASK = """
import torch
from peft import *
from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification, LlamaConfig, LlamaForCausalLM

def language_model(**options):
    return AutoModelForCausalLM.from_pretrained({base!r}, **options)

def classifier():
    return AutoModelForSequenceClassification.from_pretrained({base!r}, num_labels=3, pad_token_id=0)

def built_from_config():
    with torch.random.fork_rng([]):
        torch.manual_seed(0)
        return LlamaForCausalLM(LlamaConfig.from_json_file({base!r} + "/config.json"))

def lora(task_type="CAUSAL_LM", **options):
    return LoraConfig(r=2, task_type=task_type, target_modules=["q_proj", "v_proj"], **options)

def model():
    {body}
    return m

def data(source, split):
    return [{{"input_ids": torch.tensor([1, 2, 3]), "labels": torch.tensor({label})}}] * 4
"""
# Bodies for the task's model(), grouped by the result of `export`: an adapter that loads on the published base model,
# an adapter together with its modified base, or a refusal with the given text.
ON_THE_PUBLISHED_BASE = {
    "lora": "m = get_peft_model(language_model(), lora())",
    "pissa": "m = get_peft_model(language_model(), lora(init_lora_weights='pissa'))",
    "olora": "m = get_peft_model(language_model(), lora(init_lora_weights='olora'))",
    "dora": "m = get_peft_model(language_model(), lora(use_dora=True, use_rslora=True))",
    "ia3": "m = get_peft_model(language_model(), IA3Config(task_type='CAUSAL_LM'))",
    "prompt": "m = get_peft_model(language_model(), PromptTuningConfig(task_type='CAUSAL_LM', num_virtual_tokens=2))",
    "named": "m = get_peft_model(language_model(), lora(), adapter_name='notes')",
    "no task type": "m = get_peft_model(language_model(), lora(None))",
    "add_adapter": "m = language_model(); m.add_adapter(lora())",
    "add_adapter, named": "m = language_model(); m.add_adapter(lora(init_lora_weights='pissa'), 'notes')",
    "injected": "m = inject_adapter_in_model(lora(), language_model())",
    "trained norm": "m = get_peft_model(language_model(), lora()); m.get_base_model().model.norm.requires_grad_()",
}
WITH_ITS_OWN_BASE = {
    # A classifier adds a randomly initialised head, which the published base lacks.
    "pissa": "m = get_peft_model(classifier(), lora('SEQ_CLS', init_lora_weights='pissa'))",
    "add_adapter": "m = classifier(); m.add_adapter(lora('SEQ_CLS', modules_to_save=['score']))",
    "add_adapter, head unfrozen": "m = classifier(); m.add_adapter(lora('SEQ_CLS')); m.score.requires_grad_()",
    "add_adapter, head frozen": "m = classifier(); m.add_adapter(lora('SEQ_CLS'))",
    "changed weights": "m = language_model(); m.model.norm.weight.data *= 2; m = get_peft_model(m, lora())",
    "changed settings": "m = get_peft_model(language_model(hidden_act='tanh'), lora())",
}
REFUSED = {
    "randomised SVD": (
        "m = get_peft_model(language_model(), lora(init_lora_weights='pissa_niter_1'))",
        "pissa_niter_1",
    ),
    "scaled by hand": (
        "m = get_peft_model(language_model(), lora()); [x.scale_layer(3) for x in m.modules() if hasattr(x, 'lora_A')]",
        "outputs differ",
    ),
    "two adapters": (
        "m = language_model(); m.add_adapter(lora(), 'a'); m.add_adapter(lora(), 'b'); m.set_adapter(['a', 'b'])",
        "found 2",
    ),
}


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    sizes = {"hidden_size": 32, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    folder = tmp_path_factory.mktemp("base")
    torch.manual_seed(0)
    config = transformers.LlamaConfig(vocab_size=12, initializer_range=0.2, **sizes)
    transformers.LlamaForCausalLM(config).save_pretrained(folder)
    return str(folder)


def train_and_export(folder, base, body):
    """Return the task, a model whose trainable weights have moved, the preflight's notes and the result of `export`."""
    label = 1 if "classifier" in body else [1, 2, 3]
    (folder / "task.py").write_text(TASK.format(base=base, body=body, label=label))
    task = load_task(folder / "task.py")
    settings = study(privacy="none", examples=4)
    module = task.model(0)
    with patch(
        "fedbucket.networks.pytorch.model_weights.first_model.require_trained_head"
    ):  # a stored study may have such a head
        initial_file = initial_model(task, settings)
    load_into(module, initial_file)
    for weight in module.parameters():
        if weight.requires_grad:
            weight.data += 0.1 * torch.randn_like(weight)
    weights = {name: module.state_dict()[name].numpy() for name in layout.load(initial_file)}
    (folder / "model.safetensors").write_bytes(layout.dump(weights, layout.layout_of(initial_file).metadata))
    arguments = ["export", str(folder / "model.safetensors"), "--to", "peft", "--task", str(task.path)]
    result = CliRunner().invoke(main, [*arguments, "--out", str(folder / "adapter")])
    notes = [note for note in trainer(task, settings).run_preflight(settings).notes if "export" in note]
    return task, module.eval(), notes, result


def assert_same_outputs(loaded, trained):
    torch.testing.assert_close(
        loaded.eval()(input_ids=TOKENS).logits, trained(input_ids=TOKENS).logits, atol=1e-4, rtol=0
    )


@pytest.mark.sampled(cases=4)
@pytest.mark.parametrize("kind", ON_THE_PUBLISHED_BASE)
def test_adapter_loads_on_the_published_base_and_in_a_study(tmp_path, base, kind):
    task, trained, notes, result = train_and_export(tmp_path, base, ON_THE_PUBLISHED_BASE[kind])
    assert result.exit_code == 0, result.output
    assert notes == []
    assert not (tmp_path / "adapter" / "base").exists()
    assert_same_outputs(peft.PeftModel.from_pretrained(task.module.language_model(), tmp_path / "adapter"), trained)
    assert_same_outputs(peft.AutoPeftModelForCausalLM.from_pretrained(tmp_path / "adapter"), trained)
    reloaded = task.model(0)
    load_into(reloaded, first_model_of(task, study(privacy="none"), tmp_path / "adapter"))
    assert_same_outputs(reloaded, trained)


@pytest.mark.parametrize("kind", WITH_ITS_OWN_BASE)
def test_modified_base_is_exported_too(tmp_path, base, kind):
    body = WITH_ITS_OWN_BASE[kind]
    task, trained, notes, result = train_and_export(tmp_path, base, body)
    assert result.exit_code == 0, result.output
    assert notes == []
    assert "load the adapter on" in result.output
    if "classifier" in body:
        assert_same_outputs(peft.AutoPeftModelForSequenceClassification.from_pretrained(tmp_path / "adapter"), trained)
        assert_same_outputs(peft.PeftModel.from_pretrained(task.module.classifier(), tmp_path / "adapter"), trained)
    else:
        assert_same_outputs(peft.AutoPeftModelForCausalLM.from_pretrained(tmp_path / "adapter"), trained)


def test_pissa_does_not_count_as_modifying_a_built_base(tmp_path, base):
    """PiSSA changes the base's weights when it initialises the adapter. That is no reason to export the base."""
    task, trained, _, result = train_and_export(
        tmp_path, base, "m = get_peft_model(built_from_config(), lora(init_lora_weights='pissa'))"
    )
    assert result.exit_code == 0, result.output
    assert not (tmp_path / "adapter" / "base").exists()
    assert_same_outputs(peft.PeftModel.from_pretrained(task.module.built_from_config(), tmp_path / "adapter"), trained)


@pytest.mark.parametrize("kind", REFUSED)
def test_unfaithful_adapter_is_announced_and_refused(tmp_path, base, kind):
    body, reason = REFUSED[kind]
    _, _, (note,), result = train_and_export(tmp_path, base, body)
    assert reason in note
    assert result.exit_code == 1
    assert reason in " ".join(result.output.split())
    assert not list(tmp_path.glob("adapter/*"))


def test_a_model_without_known_inputs_is_compared_layer_by_layer():
    from fedbucket.networks.pytorch.peft.peft_export import warn_of_failing_export
    from tests.support.neural.tasks import make_task

    def build(scale):
        layers = torch.nn.Sequential(torch.nn.Conv1d(2, 4, 3), torch.nn.Flatten(), torch.nn.Linear(4, 2))
        for weight in layers.parameters():
            torch.nn.init.constant_(weight, 0.1)
        model = peft.get_peft_model(layers, peft.LoraConfig(r=1, target_modules=["0", "2"]))
        layers[0].scale_layer(scale)  # an exported adapter does not record this factor
        return model

    unscaled_task = make_task(model=lambda: build(1), data=lambda *_: None)
    assert warn_of_failing_export(unscaled_task) == ()
    scaled_task = make_task(model=lambda: build(2), data=lambda *_: None)
    (warning,) = warn_of_failing_export(scaled_task)
    assert "layer 0 differ" in warning


@pytest.mark.parametrize(("name", "is_in_the_way"), [("README.md", False), ("adapter_model.safetensors", True)])
def test_a_folders_own_file_is_kept(tmp_path, base, name, is_in_the_way):
    folder = tmp_path / "adapter"
    folder.mkdir()
    (folder / name).write_text("my project")
    *_, result = train_and_export(tmp_path, base, next(iter(ON_THE_PUBLISHED_BASE.values())))
    assert (folder / name).read_text() == "my project"
    assert (f"{name} exists" in result.output) == is_in_the_way
    assert (folder / "adapter_config.json").exists() != is_in_the_way
