"""Texts: an adapter (LoRA) on a sentence encoder that somebody else has trained. Only the adapter travels.

    pip install transformers peft

ENCODER is fetched from Hugging Face once (91 MB, Apache 2.0). It may be any other encoder there, or the folder of one.
All clients need the same, and fedbucket refuses one that differs.

LoRA adds B·A to a layer's weights. FREEZE_A keeps A as it was drawn (FFA-LoRA, Sun et al., ICLR 2024): then the mean of
the clients' B·A is just what their mean B gives, and half as much travels. Otherwise A and B are averaged apart, which
is not the same.
"""

import csv
from pathlib import Path
from zlib import crc32

import torch
from peft import LoraConfig, get_peft_model
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset
from transformers import AutoModel, AutoTokenizer, logging

logging.set_verbosity_error()
logging.disable_progress_bar()

LABELS = ("billing", "delivery", "repair")
ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
FREEZE_A = True
RANK = 8
LENGTH = 32  # tokens of a text that count
VALIDATION = 5  # one text in so many is held out


class Classifier(nn.Module):
    """The mean of the encoder's outputs, and a linear layer.

    `layers`, counted from 0, get an adapter; None is for all. Under privacy fewer weights mean less noise.
    """

    def __init__(self, classes: int, layers: list[int] | None = None) -> None:
        super().__init__()
        encoder = AutoModel.from_pretrained(ENCODER, add_pooling_layer=False, attn_implementation="eager")
        self.head = nn.Linear(encoder.config.hidden_size, classes)
        adapter = LoraConfig(r=RANK, target_modules=["query", "value"], layers_to_transform=layers)
        with torch.random.fork_rng([]):
            torch.manual_seed(0)  # the same A everywhere: what is frozen and the same does not travel
            self.encoder = get_peft_model(encoder, adapter)
        if FREEZE_A:
            for name, weight in self.encoder.named_parameters():
                weight.requires_grad_("lora_B" in name)

    def forward(self, tokens: Tensor) -> Tensor:
        there = tokens != 0
        found = self.encoder(input_ids=tokens, attention_mask=there.long()).last_hidden_state * there.unsqueeze(-1)
        return self.head(found.sum(1) / there.sum(1, keepdim=True).clamp(min=1))


def model() -> nn.Module:
    return Classifier(len(LABELS))


def data(source: str, split: str) -> Dataset[tuple[Tensor, ...]] | None:
    """Return a split (train, validation or test) of `source`: a CSV with the columns text and label."""
    # Under privacy one text more must not move any other. So each line is read alone, for a quotation mark that is not
    # closed would take the next ones in, and each text decides by its content where it goes.
    head, *lines = Path(source).read_text(encoding="utf-8").split("\n")
    rows = [row for line in lines for row in csv.DictReader([head, line], strict=True)]
    held_out = [crc32(row["text"].encode()) % VALIDATION == 0 for row in rows]
    if split != "test":
        rows = [row for row, held in zip(rows, held_out, strict=True) if held == (split == "validation")]
    texts = [row["text"] for row in rows]
    tokens = AutoTokenizer.from_pretrained(ENCODER)(
        texts, padding="max_length", truncation=True, max_length=LENGTH, return_tensors="pt"
    )
    return TensorDataset(tokens["input_ids"], torch.tensor([LABELS.index(row["label"]) for row in rows]))
