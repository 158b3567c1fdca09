"""Text classification with a LoRA adapter on a pretrained sentence encoder. The frozen weights are never sent.

    pip install transformers peft

ENCODER is fetched from Hugging Face once (91 MB, Apache 2.0). It may be another BERT- or RoBERTa-like encoder there, or
the folder of one. All clients need the same encoder, and fedbucket refuses one that differs.

LoRA adds B·A to a layer's weights. FREEZE_A keeps A at its random initial value (FFA-LoRA, Sun et al., ICLR 2024).
Averaging the clients' B is then the same as averaging their B·A, and updates are half as large. Without FREEZE_A, A and
B are averaged separately, which only approximates the mean of B·A.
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
LENGTH = 32  # texts are cut or padded to this many tokens
VALIDATION = 5  # one text in 5 is held out


class Classifier(nn.Module):
    """The mean of the encoder's outputs, and a linear layer.

    `layers`, counted from 0, get an adapter; None is for all. Under privacy fewer weights mean less noise.
    """

    def __init__(self, classes: int, layers: list[int] | None = None) -> None:
        super().__init__()
        encoder = AutoModel.from_pretrained(ENCODER, add_pooling_layer=False, attn_implementation="eager")
        self.padding_id = AutoTokenizer.from_pretrained(ENCODER).pad_token_id
        self.head = nn.Linear(encoder.config.hidden_size, classes)
        adapter = LoraConfig(r=RANK, target_modules=["query", "value"], layers_to_transform=layers)
        with torch.random.fork_rng([]):
            torch.manual_seed(0)  # every client draws the same A, so a frozen A need not be sent
            self.encoder = get_peft_model(encoder, adapter)
        if FREEZE_A:
            for name, weight in self.encoder.named_parameters():
                weight.requires_grad_("lora_B" in name)

    def forward(self, tokens: Tensor) -> Tensor:
        is_token = tokens != self.padding_id
        outputs = self.encoder(input_ids=tokens, attention_mask=is_token.long()).last_hidden_state
        total = (outputs * is_token.unsqueeze(-1)).sum(1)
        lengths = is_token.sum(1, keepdim=True).clamp(min=1)
        return self.head(total / lengths)


def model() -> nn.Module:
    return Classifier(len(LABELS))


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
    texts = [row["text"] for row in rows]
    tokenizer = AutoTokenizer.from_pretrained(ENCODER)
    tokens = tokenizer(texts, padding="max_length", truncation=True, max_length=LENGTH, return_tensors="pt")
    class_indices = [LABELS.index(row["label"]) for row in rows]
    return TensorDataset(tokens["input_ids"], torch.tensor(class_indices))
