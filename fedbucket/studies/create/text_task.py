"""Texts: a small transformer that is trained from scratch.

Replace LABELS by your own, and the data by a CSV of texts and labels. A task is plain torch and imports nothing from
fedbucket; each organisation deploys its own copy.
"""

import csv
import re
from pathlib import Path
from zlib import crc32

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset

LABELS = ("billing", "delivery", "repair")
WORDS = 2048  # words are told apart by a hash, so that nobody's vocabulary is shared; 0 is for what is not there
LENGTH = 24  # words of a text that count
WIDTH = 64
VALIDATION = 5  # one text in so many is held out


class Transformer(nn.Module):
    """Two layers of attention, and the mean over all words."""

    def __init__(self) -> None:
        super().__init__()
        self.words, self.places = nn.Embedding(WORDS, WIDTH), nn.Parameter(torch.zeros(LENGTH, WIDTH))
        layer = nn.TransformerEncoderLayer(WIDTH, 4, 2 * WIDTH, dropout=0.0, batch_first=True, norm_first=True)
        self.layers = nn.TransformerEncoder(layer, 2, enable_nested_tensor=False)
        self.head = nn.Linear(WIDTH, len(LABELS))

    def forward(self, words: Tensor) -> Tensor:
        there = (words != 0).unsqueeze(-1)
        found = self.layers(self.words(words) + self.places) * there
        return self.head(found.sum(1) / there.sum(1).clamp(min=1))


def model() -> nn.Module:
    return Transformer()


def encode(text: str) -> list[int]:
    words = [1 + crc32(word.encode()) % (WORDS - 1) for word in re.findall(r"\w+", text.lower())][:LENGTH]
    return words + [0] * (LENGTH - len(words))


def data(source: str, split: str) -> Dataset[tuple[Tensor, ...]] | None:
    """Return a split (train, validation or test) of `source`: a CSV with the columns text and label."""
    # Under privacy one text more must not move any other. So each line is read alone, for a quotation mark that is not
    # closed would take the next ones in, and each text decides by its content where it goes.
    head, *lines = Path(source).read_text(encoding="utf-8").split("\n")
    rows = [row for line in lines for row in csv.DictReader([head, line], strict=True)]
    held_out = [crc32(row["text"].encode()) % VALIDATION == 0 for row in rows]
    if split != "test":
        rows = [row for row, held in zip(rows, held_out, strict=True) if held == (split == "validation")]
    inputs = torch.tensor([encode(row["text"]) for row in rows])
    return TensorDataset(inputs, torch.tensor([LABELS.index(row["label"]) for row in rows]))
