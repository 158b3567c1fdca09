"""Hugging Face models with attention masks, under example-level DP."""

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from fedbucket.networks.pytorch.metrics.evaluation import evaluate
from tests.support.neural.clipped import clipped_gradient_sum, reference_clipped_sum
from tests.support.neural.tasks import final_metrics, make_task, study

transformers = pytest.importorskip("transformers", reason="transformers is not installed")
SMALL = {"hidden_size": 32, "num_hidden_layers": 2, "num_attention_heads": 4, "intermediate_size": 64, "vocab_size": 50}
IGNORED = -100  # the label that the loss skips
KINDS = {
    "encoder": ("BertConfig", "BertModel", {"add_pooling_layer": False}),
    "decoder": ("LlamaConfig", "LlamaModel", {}),
}


class Classifier(nn.Module):
    """Mean pooling over the tokens that are not padding, followed by a linear layer."""

    def __init__(self, kind: str) -> None:
        super().__init__()
        config_class, model_class, options = KINDS[kind]
        config = getattr(transformers, config_class)(**SMALL)
        self.body = getattr(transformers, model_class)(config, **options)
        self.head = nn.Linear(32, 3)

    def forward(self, tokens: Tensor) -> Tensor:
        is_token = tokens != 0
        hidden = self.body(input_ids=tokens, attention_mask=is_token.long()).last_hidden_state * is_token.unsqueeze(-1)
        scores: Tensor = self.head(hidden.sum(1) / is_token.sum(1, keepdim=True).clamp(min=1))
        return scores


@pytest.mark.lengthy
@pytest.mark.parametrize("kind", KINDS)
def test_masked_attention_matches_a_plain_loop(kind: str) -> None:
    torch.manual_seed(0)
    model = Classifier(kind).eval()
    tokens = torch.randint(1, 50, (6, 10))
    classes = torch.randint(3, (6,))
    tokens[:, 7:] = 0  # padding
    tokens[2, 4:] = 0  # one row is shorter than the others
    clip_norm = 0.5
    sums = clipped_gradient_sum(model, cross_entropy, tokens, classes, clip_norm).tensors
    for name, expected in reference_clipped_sum(model, tokens, classes, clip_norm).items():
        torch.testing.assert_close(sums[name], expected, rtol=1e-4, atol=1e-6)


def language_model():
    config = transformers.GPT2Config(
        vocab_size=12, n_embd=16, n_layer=1, n_head=2, n_positions=8, eos_token_id=0, bos_token_id=0
    )
    return transformers.GPT2LMHeadModel(config)


def counting_rows(*_):
    """Return tokenized rows of 4 or 5 consecutive tokens. The first two tokens are a prompt, and have no labels."""
    distinct_tokens = 12
    runs = []
    for start in range(48):
        length = 4 + start % 2
        runs.append([(start + step) % distinct_tokens for step in range(length)])
    return [
        {"input_ids": run, "attention_mask": [1] * len(run), "labels": [IGNORED, IGNORED, *run[2:]]} for run in runs
    ]


def test_language_model_metrics_shift_the_labels():
    """Each position predicts the next token, as in the loss that the Hugging Face model computes itself."""
    task = make_task(model=language_model, data=counting_rows)
    module = language_model().eval()
    rows = counting_rows()[::2]  # the rows of length 4, which can be stacked
    batch = {}
    for name in rows[0]:
        batch[name] = torch.tensor([row[name] for row in rows])
    assert evaluate(task, module, rows, "cpu")["loss"] == pytest.approx(module(**batch).loss.item())


@pytest.mark.lengthy
@pytest.mark.parametrize("privacy", ["none", "example"])
def test_a_language_model_trains_on_dicts_with_ignored_labels(privacy):
    settings = study(privacy, 48, rounds=25, learning_rate=0.3 if privacy == "none" else 1.0)
    metrics = final_metrics(make_task(model=language_model, data=counting_rows), settings)
    assert metrics["accuracy"] > 0.25  # chance: 1 in 12
