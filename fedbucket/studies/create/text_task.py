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
WORDS = 2048  # words are hashed to this many ids, so that no site shares its vocabulary; 0 is padding
LENGTH = 24  # texts are cut or padded to this many words
WIDTH = 64
VALIDATION = 5  # one text in 5 is held out


class Transformer(nn.Module):
    """Two layers of attention, and the mean over all words."""

    def __init__(self) -> None:
        super().__init__()
        self.words = nn.Embedding(WORDS, WIDTH)
        self.places = nn.Parameter(torch.zeros(LENGTH, WIDTH))  # position embeddings
        layer = nn.TransformerEncoderLayer(WIDTH, 4, 2 * WIDTH, dropout=0.0, batch_first=True, norm_first=True)
        self.layers = nn.TransformerEncoder(layer, 2, enable_nested_tensor=False)
        self.head = nn.Linear(WIDTH, len(LABELS))

    def forward(self, words: Tensor) -> Tensor:
        is_word = (words != 0).unsqueeze(-1)
        outputs = self.layers(self.words(words) + self.places) * is_word
        mean = outputs.sum(1) / is_word.sum(1).clamp(min=1)
        return self.head(mean)


def model() -> nn.Module:
    return Transformer()


def encode(text: str) -> list[int]:
    words = re.findall(r"\w+", text.lower())[:LENGTH]
    hashes = [crc32(word.encode()) for word in words]
    ids = [1 + word_hash % (WORDS - 1) for word_hash in hashes]  # from 1, because 0 is padding
    padding = [0] * (LENGTH - len(ids))
    return ids + padding


def choose_split(text: str) -> str:
    is_held_out = crc32(text.encode()) % VALIDATION == 0
    return "validation" if is_held_out else "train"


def data(source: str, split: str) -> Dataset[tuple[Tensor, ...]] | None:
    """Return a split (train, validation or test) of `source`: a CSV with the columns text and label."""
    # For privacy, adding a text must not affect another one. So each line is parsed on its own, since an unclosed
    # quotation mark would otherwise swallow the next lines, and the split depends on a hash of each text.
    header, *lines = Path(source).read_text(encoding="utf-8-sig").split("\n")
    rows: list[dict[str, str]] = []
    for line in lines:
        rows.extend(csv.DictReader([header, line], strict=True))
    if split != "test":
        rows = [row for row in rows if choose_split(row["text"]) == split]
    inputs = torch.tensor([encode(row["text"]) for row in rows])
    return TensorDataset(inputs, torch.tensor([LABELS.index(row["label"]) for row in rows]))
