"""An ordinary loss works on a Hugging Face output, and a tokenised example may keep its text."""

import pytest
import torch
from torch import nn
from torch.nn import functional

import fedbucket
from fedbucket.networks.pytorch.checks.preflight import check_task
from fedbucket.networks.pytorch.data.collation import load_row
from fedbucket.networks.pytorch.metrics.example_loss import with_loss_per_example
from fedbucket.networks.pytorch.metrics.held_out import measure_module
from fedbucket.protocol.errors import TaskError, UnsupportedModel
from tests.support.federations.connected import Federation, poll
from tests.support.neural.tasks import make_task, study, train_rounds

transformers = pytest.importorskip("transformers", reason="transformers is not installed")
pytestmark = [pytest.mark.lengthy, pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")]

TOKENS = torch.randint(1, 9, (16, 4), generator=torch.Generator().manual_seed(0))
LABELS = TOKENS[:, 0] % 2
ROWS = [
    {"text": "a note" if row else None, "words": ["a", "note"], "input_ids": tokens, "label": tokens[0] % 2}
    for row, tokens in enumerate(TOKENS.tolist())
]
CROSS_ENTROPY = nn.CrossEntropyLoss()


def bert(labels=2, head="BertForSequenceClassification", **options):
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    config = transformers.BertConfig(vocab_size=9, num_labels=labels, initializer_range=0.5, **sizes, **options)
    return getattr(transformers, head)(config).eval()


def task_with(model=bert, rows=ROWS, **functions):
    return make_task(model=model, data=lambda *_: rows, **functions)


def exact_loss(model):
    return model.eval()(TOKENS, labels=LABELS).loss.item()


@pytest.mark.parametrize(
    "loss",
    [
        CROSS_ENTROPY,
        nn.CrossEntropyLoss(reduction="sum"),
        lambda output, target: functional.cross_entropy(output, target, reduction="sum"),
        lambda output, target: functional.nll_loss(output.log_softmax(1), target),
        lambda output, target: CROSS_ENTROPY(output[:, :2], target),
        lambda output, target: CROSS_ENTROPY(output / 1, target),
        lambda output, target: CROSS_ENTROPY(output.logits, target),
        lambda output, _: output[0],
    ],
)
def test_every_spelling_of_a_loss_has_the_same_value(loss):
    model = bert()
    measures, _ = measure_module(with_loss_per_example(task_with(loss=loss), ROWS), model, ROWS, "cpu")
    assert measures["loss"] == pytest.approx(exact_loss(model), rel=1e-5)


def test_a_mistake_in_a_loss_is_reported_as_it_is():
    with pytest.raises(TaskError, match=r"SequenceClassifierOutput.*scores"):
        task_with(loss=lambda output, _: output.scores).loss(bert()(TOKENS), LABELS)


@pytest.mark.parametrize("head", ["BertForTokenClassification", "BertLMHeadModel"])
def test_cross_entropy_of_tokens_is_the_models_own_loss(head):
    labels = TOKENS % 4  # as many classes as positions, so that a wrong axis raises no error
    output = bert(4, head, is_decoder=True)(TOKENS, labels=labels)
    torch.testing.assert_close(task_with(loss=CROSS_ENTROPY).loss(output, labels), output.loss)


def test_one_output_is_not_broadcast_against_the_labels():
    model = bert(1)
    measures, _ = measure_module(task_with(loss=nn.MSELoss()), model, ROWS, "cpu")
    assert measures["loss"] == pytest.approx(exact_loss(model))
    assert measures["loss_of_constant"] == pytest.approx(LABELS.float().var(correction=0).item())


def test_weights_in_a_loss_do_not_cancel_in_silence():
    by_class = nn.CrossEntropyLoss(torch.tensor([1.0, 9.0]))
    for loss in (by_class, lambda output, target: by_class(output.logits, target)):
        with pytest.raises(UnsupportedModel, match="class weights"):
            check_task(task_with(loss=loss), ROWS, study("example"), "cpu")
    weighted = task_with(lambda: bert(1), loss=nn.BCEWithLogitsLoss(pos_weight=torch.tensor(9.0)))
    assert "pos_weight" in " ".join(check_task(weighted, ROWS, study("example"), "cpu"))


def test_text_without_tokens_is_refused():
    with pytest.raises(TaskError, match="collate"):
        task_with(rows=[{"text": "a note", "age": 50, "labels": 1}]).data("", "train")


def test_only_the_users_own_collate_gets_the_text():
    own = task_with(collate=lambda rows: (torch.tensor([len(rows[0]["text"])]), LABELS[:1]))
    assert load_row(own, ROWS, 1).inputs.item() == len("a note")
    standard = task_with(collate=transformers.DefaultDataCollator())
    assert load_row(standard, ROWS, 1).inputs.keys() == {"input_ids", "labels"}


@pytest.mark.parametrize("privacy", ["none", "example"])
def test_a_task_trains_as_with_the_models_own_loss(privacy):
    settings = study(privacy, len(ROWS), rounds=1)
    plain_rows = [{"input_ids": row["input_ids"], "labels": row["label"]} for row in ROWS]
    expected = train_rounds(task_with(rows=plain_rows), settings)
    trained = train_rounds(task_with(loss=lambda output, target: CROSS_ENTROPY(output, target).mean()), settings)
    torch.testing.assert_close(trained.state_dict(), expected.state_dict())


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("epsilon", [4, None])
def test_a_rehearsal_measures_the_logits(epsilon):
    def metrics(output, target):
        return {"own": CROSS_ENTROPY(output, target)}

    options = {"rounds": 1, "baselines": False, "quiet": True, "metrics": metrics}
    run = fedbucket.simulate(bert(), ROWS, CROSS_ENTROPY, sites=2, test=ROWS, epsilon=epsilon, **options)
    measures = run.summary["metrics"]["federated"]
    assert [measures["loss"], measures["own"]] == pytest.approx([exact_loss(run.model())] * 2, rel=1e-5)


@pytest.mark.parametrize("options", [{}, {"epsilon": None, "local_epochs": 1}], ids=["private", "fedavg"])
def test_a_script_trains_and_evaluates(tmp_path, caplog, options):
    model = bert()
    fedbucket.new_from_model(tmp_path / "loop", model, {"north": len(ROWS)}, rounds=1, **options)
    federation = Federation(tmp_path)
    client = federation.connect()
    assert poll(client).train(model, ROWS, CROSS_ENTROPY)
    federation.sweep()
    assert "count as 0" not in caplog.text
    measures = client.evaluate(model, ROWS, CROSS_ENTROPY)
    assert measures["loss"] == pytest.approx(exact_loss(client.final_model().load_into(model)))
