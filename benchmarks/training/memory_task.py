"""The task of `site_memory`: a dense network of 25 million weights or, with FEDBUCKET_BENCHMARK_BERT set, BERT-base."""

import os
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

BERT_SWITCH = "FEDBUCKET_BENCHMARK_BERT"
EXAMPLES = 24
BATCH_SIZE = 8
_WIDTH = 1024
_LAYERS = 24
_TOKENS = 64


class _Bert(nn.Module):
    def __init__(self) -> None:
        import transformers

        super().__init__()
        loader: Any = transformers.AutoModelForSequenceClassification
        self.network = loader.from_pretrained("google-bert/bert-base-uncased", num_labels=2)

    def forward(self, tokens: Tensor) -> Any:
        return self.network(input_ids=tokens).logits


def model() -> nn.Module:
    if BERT_SWITCH in os.environ:
        return _Bert()
    layers: list[nn.Module] = []
    for _ in range(_LAYERS):
        layers += [nn.Linear(_WIDTH, _WIDTH), nn.LayerNorm(_WIDTH), nn.ReLU()]
    return nn.Sequential(*layers, nn.Linear(_WIDTH, 2))


def draw_examples() -> tuple[Tensor, Tensor]:
    generator = torch.Generator().manual_seed(0)
    labels = torch.arange(EXAMPLES) % 2
    if BERT_SWITCH in os.environ:
        return torch.randint(1000, 20_000, (EXAMPLES, _TOKENS), generator=generator), labels
    return torch.randn(EXAMPLES, _WIDTH, generator=generator), labels


def data(_source: str, split: str) -> TensorDataset | None:
    return TensorDataset(*draw_examples()) if split == "train" else None
