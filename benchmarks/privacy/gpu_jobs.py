"""The seven models of `gpu_speed`, with random weights and made-up examples. Only their time counts."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from benchmarks.privacy.dp_sgd import Recurrent, mnist_network

CLASSES = 4


class Job(NamedTuple):
    """A model, a function that draws a number of its inputs, and the examples of a round."""

    build: Callable[[], nn.Module]
    draw: Callable[[int], Tensor]
    examples: int


class Texts(nn.Module):
    """BERT-base, trained in full or through a LoRA adapter."""

    def __init__(self, *, has_adapter: bool) -> None:
        super().__init__()
        from peft import LoraConfig, get_peft_model
        from transformers import BertConfig, BertForSequenceClassification

        config = BertConfig()
        config.num_labels = CLASSES
        self.bert: Any = BertForSequenceClassification(config)
        if has_adapter:
            self.bert = get_peft_model(self.bert, LoraConfig(task_type="SEQ_CLS", r=8))

    def forward(self, words: Tensor) -> Tensor:
        """Return the classes' scores. Opacus needs positions and types for each example."""
        positions = torch.arange(words.shape[1], device=words.device).expand_as(words)
        output = self.bert(input_ids=words, position_ids=positions, token_type_ids=torch.zeros_like(words))
        logits: Tensor = output.logits
        return logits


def build_dense() -> nn.Module:
    return nn.Sequential(nn.Linear(100, 256), nn.ReLU(), nn.Linear(256, 256), nn.ReLU(), nn.Linear(256, CLASSES))


def build_resnet(depth: int) -> nn.Module:
    from torchvision.models import get_model

    model: nn.Module = get_model(f"resnet{depth}", num_classes=CLASSES, norm_layer=partial(nn.GroupNorm, 32))
    return model


def draw_tokens(count: int) -> Tensor:
    return torch.randint(1000, 30000, (count, 128))


JOBS = {
    "dense": Job(build_dense, lambda count: torch.randn(count, 100), 8192),
    "small-cnn": Job(mnist_network, lambda count: torch.randn(count, 1, 28, 28), 4096),
    "lstm": Job(Recurrent, lambda count: torch.randint(2000, (count, 64)), 1024),
    "resnet18": Job(partial(build_resnet, 18), lambda count: torch.randn(count, 3, 32, 32), 1024),
    "resnet50": Job(partial(build_resnet, 50), lambda count: torch.randn(count, 3, 224, 224), 256),
    "bert-lora": Job(partial(Texts, has_adapter=True), draw_tokens, 1024),
    "bert": Job(partial(Texts, has_adapter=False), draw_tokens, 256),
}
