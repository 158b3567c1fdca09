"""Time the clipped gradient sum of 256 texts, for a task whose collate() pads each batch.

    python -m benchmarks.training.collate

The default batching is compared with computing one example at a time.

The model has LoRA adapters on a frozen BERT of the size of MiniLM-L6, with random weights.
"""

import time
from typing import Any

import numpy as np
import torch
from peft import LoraConfig, get_peft_model
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence
from transformers import BertConfig, BertForSequenceClassification

from fedbucket.client.checkpoints import NO_CHECKPOINTS
from fedbucket.learners.neural.per_example.lazy_rows import bind_rows
from fedbucket.learners.neural.per_example.slots import random_slots
from fedbucket.learners.neural.privacy.private_training import private_rows
from fedbucket.learners.neural.task import task_of

_TEXTS = 256
_LENGTHS = {"16 tokens": (16, 17), "12 to 19 tokens": (12, 20)}  # ranges of text lengths; the upper end is excluded


def model() -> nn.Module:
    config = BertConfig(hidden_size=384, num_hidden_layers=6, num_attention_heads=12, intermediate_size=1536)
    return get_peft_model(BertForSequenceClassification(config), LoraConfig(task_type="SEQ_CLS", r=8))


def collate(texts: list[Tensor]) -> tuple[dict[str, Tensor], Tensor]:
    labels = torch.stack([text[0] % 2 for text in texts])  # the parity of each text's first token
    return {"input_ids": pad_sequence(texts, batch_first=True)}, labels


def measure(lengths: tuple[int, int], micro_batch: int | None) -> float:
    """Return the CPU seconds of a clipped gradient sum.

    The sum is computed twice. Only the second call is timed, because the first call also inspects the model.
    """
    random = np.random.default_rng(0)
    text_lengths = random.integers(*lengths, size=_TEXTS)
    texts: Any = [torch.from_numpy(random.integers(1, 999, size=length)) for length in text_lengths]
    task = task_of({"model": model, "data": lambda *_: texts, "collate": collate}, version="")
    module = model()
    inputs, targets = private_rows(task, texts, "cpu", micro_batch)
    sum_rows = bind_rows(module, task.loss, clip_norm=1.0, micro_batch=micro_batch, inputs=inputs, targets=targets)

    def compute_sum() -> None:
        sum_rows(sample=None, slots=random_slots(_TEXTS, _TEXTS, random.random), checkpointer=NO_CHECKPOINTS)

    compute_sum()
    start = time.process_time()
    compute_sum()
    return time.process_time() - start


if __name__ == "__main__":
    torch.set_num_threads(1)
    for name, lengths in _LENGTHS.items():
        default_seconds = measure(lengths, micro_batch=None)
        single_seconds = measure(lengths, micro_batch=1)
        print(f"{name}: {default_seconds:.1f} s; one at a time: {single_seconds:.1f} s", flush=True)
