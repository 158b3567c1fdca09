"""A new study refuses an adapter beneath a random, frozen output layer."""

import pytest
import torch
from torch import nn

import fedbucket
from fedbucket.networks.pytorch.peft.frozen_head import require_trained_head
from fedbucket.protocol.errors import UnsupportedModel
from tests.support.neural.tasks import make_task

peft = pytest.importorskip("peft")
transformers = pytest.importorskip("transformers")

SIZES = {"vocab_size": 12, "hidden_size": 32, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}

pytestmark = pytest.mark.lengthy


def adapt(name, **options):
    torch.manual_seed(0)
    kind = getattr(transformers, name)
    return peft.get_peft_model(kind(kind.config_class(**SIZES)), peft.LoraConfig(r=2, **options))


def adapt_plain(**options):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 32), nn.ReLU(), nn.Linear(32, 3))
    return peft.get_peft_model(model, peft.LoraConfig(r=2, **{"target_modules": ["0"], **options}))


def check(model):
    return require_trained_head(make_task(model=lambda: model, data=lambda *_: None), model)


@pytest.mark.parametrize(
    ("name", "head"),
    [
        ("BertForSequenceClassification", "classifier"),
        ("BertForTokenClassification", "classifier"),
        ("BertForQuestionAnswering", "qa_outputs"),
        ("RobertaForSequenceClassification", "classifier.out_proj"),
        ("LlamaForSequenceClassification", "score"),
    ],
)
def test_the_error_names_the_head_and_a_remedy_that_works(name, head):
    with pytest.raises(UnsupportedModel, match=rf'task_type.*modules_to_save=\["{head}"\]'):
        check(adapt(name))
    assert check(adapt(name, modules_to_save=[head])) is None


def test_a_plain_or_wrapped_model_is_refused_too():
    with pytest.raises(UnsupportedModel, match="last layer, 2,"):
        check(adapt_plain())
    with pytest.raises(UnsupportedModel, match=r'modules_to_save=\["classifier"\]'):
        check(nn.ModuleDict({"network": adapt("BertForSequenceClassification")}))


def test_a_head_that_trains_or_was_trained_passes():
    assert check(adapt("BertForSequenceClassification", task_type="SEQ_CLS")) is None
    assert check(adapt_plain(target_modules=["0", "2"])) is None
    trained = adapt("BertForSequenceClassification")
    trained.classifier.bias.data += torch.tensor([0.001, -0.001])
    assert check(trained) is None


@pytest.mark.parametrize("name", ["BertModel", "BertForMaskedLM", "LlamaForCausalLM"])
def test_an_encoder_or_a_language_model_passes(name):
    assert check(adapt(name)) is None


def test_a_frozen_layer_without_an_adapter_is_the_users_choice():
    assert check(nn.Sequential(nn.Linear(4, 32), nn.Linear(32, 3).requires_grad_(requires_grad=False))) is None


@pytest.mark.parametrize("privacy", [{"epsilon": 4}, {"epsilon": None, "local_epochs": 1}])
def test_no_study_is_created(tmp_path, privacy):
    model = adapt("BertForSequenceClassification")
    with pytest.raises(fedbucket.FedbucketError, match="task_type"):
        fedbucket.new_from_model(tmp_path / "study", model, {"north": 600, "south": 500}, **privacy)
    assert not (tmp_path / "study").exists()
