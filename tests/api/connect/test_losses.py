"""A loss that cannot train as its author intends is refused, or warned of, before any charge."""

import pytest
import torch
from torch import nn
from torch.nn import functional

import fedbucket
from fedbucket.protocol.errors import TaskError
from tests.support.federations.connected import Federation, poll

INPUTS = torch.linspace(-1, 1, 48).reshape(16, 3)
LABELS = torch.arange(16) % 2
EVENTS = LABELS[:, None].float()
binary_entropy = functional.binary_cross_entropy_with_logits


def open_study(folder, model, **options):
    fedbucket.new_from_model(folder / "loop", model, {"north": 16}, **options)
    return Federation(folder)


def train(folder, model, targets, loss, **options):
    rows = list(zip(INPUTS, targets, strict=True))
    assert poll(open_study(folder, model, **options).connect()).train(model, rows, loss)


@pytest.mark.lengthy
@pytest.mark.parametrize("loss", [None, nn.CrossEntropyLoss()])
@pytest.mark.parametrize(
    ("last", "targets"), [(nn.Identity(), EVENTS), (nn.Identity(), LABELS), (nn.Flatten(0), EVENTS[:, 0])]
)
def test_cross_entropy_of_one_output_is_refused(tmp_path, loss, last, targets):
    model = nn.Sequential(nn.Linear(3, 1), last)
    federation = open_study(tmp_path, model)
    with pytest.raises(TaskError, match="BCEWithLogitsLoss"):
        poll(federation.connect()).train(model, (INPUTS, targets), loss)
    assert federation.count_charges() == 0


@pytest.mark.parametrize("owner", ["model", "loss"])
def test_parameters_outside_the_trained_copy_get_a_warning(tmp_path, caplog, owner):
    model = nn.Linear(3, 1)
    weight = model.weight if owner == "model" else nn.Parameter(torch.ones(1))
    train(tmp_path, model, EVENTS, lambda output, target: functional.mse_loss(output, target) + weight.square().sum())
    assert "weight_decay" in caplog.text


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("outputs", "targets", "loss"),
    [
        (1, EVENTS, nn.BCEWithLogitsLoss(pos_weight=torch.tensor(9.0))),
        (1, EVENTS, lambda output, y: (binary_entropy(output, y, reduction="none") * (1 + 4 * y)).mean()),
        (3, LABELS, nn.CrossEntropyLoss(torch.tensor([1.0, 1.0, 5.0]), reduction="sum")),
        (1, list(zip(EVENTS, EVENTS + 1, strict=True)), lambda output, y: (y[1] * (output - y[0]) ** 2).mean()),
    ],
)
def test_weights_that_clipping_undoes_get_a_warning(tmp_path, caplog, outputs, targets, loss):
    train(tmp_path, nn.Linear(3, outputs), targets, loss)
    assert "undoes these weights" in caplog.text


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("outputs", "targets", "loss"),
    [
        *((1, EVENTS, loss()) for loss in (nn.BCEWithLogitsLoss, nn.MSELoss, nn.L1Loss, nn.PoissonNLLLoss)),
        (3, LABELS, None),
        (3, LABELS, nn.CrossEntropyLoss(ignore_index=0, label_smoothing=0.1)),
        (2, LABELS, lambda output, y: functional.cross_entropy(output + torch.tensor([0.95, 0.05]).log(), y)),
    ],
)
def test_ordinary_losses_get_no_warning(tmp_path, caplog, outputs, targets, loss):
    train(tmp_path, nn.Linear(3, outputs), targets, loss)
    assert not caplog.text


@pytest.mark.parametrize("classes", [2, 3])
def test_a_site_warns_of_a_fixed_clip_norm_unless_there_are_many_classes(tmp_path, caplog, classes):
    train(tmp_path, nn.Linear(3, classes), LABELS, None, clip_norm=1.0)
    assert ("far too low" in caplog.text) == (classes == 2)


@pytest.mark.lengthy
@pytest.mark.parametrize("is_stacked", [True, False])
@pytest.mark.parametrize(
    ("outputs", "targets", "loss"),
    [
        (1, EVENTS[:, 0], binary_entropy),
        (1, EVENTS[:, 0], lambda output, y: binary_entropy(output.squeeze(), y)),
        (3, LABELS[:, None], lambda output, y: functional.cross_entropy(output, y.squeeze())),
    ],
)
def test_an_error_about_shapes_explains_the_batch(tmp_path, is_stacked, outputs, targets, loss):
    model = nn.Linear(3, outputs)
    federation = open_study(tmp_path, model)
    rows = (INPUTS, targets) if is_stacked else list(zip(INPUTS, targets, strict=True))
    with pytest.raises(TaskError, match="each batch has one example"):
        poll(federation.connect()).train(model, rows, loss)
    assert federation.count_charges() == 0


@pytest.mark.lengthy
def test_peft_classifier_may_differ_in_its_unused_head_only(tmp_path):
    peft = pytest.importorskip("peft")
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1, "intermediate_size": 8}
    transformers.BertModel(transformers.BertConfig(vocab_size=30, **sizes)).save_pretrained(tmp_path / "base")

    def build():
        classifier = transformers.BertForSequenceClassification.from_pretrained(tmp_path / "base")
        return peft.get_peft_model(classifier, peft.LoraConfig(task_type="SEQ_CLS", r=2))

    rows = [{"input_ids": torch.arange(4), "labels": label} for label in LABELS]
    federation = open_study(tmp_path, build())
    other_base = build()
    other_base.bert.pooler.dense.reset_parameters()
    with pytest.raises(TaskError, match="manual_seed"):
        poll(federation.connect()).train(other_base, rows)
    assert poll(federation.connect()).train(build(), rows)
