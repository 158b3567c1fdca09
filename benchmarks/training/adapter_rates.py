"""Compare FedAvg's default rate for a LoRA adapter with four fixed rates, on real pretrained models.

    python -m benchmarks.training.adapter_rates gpt2 bert t5 dinov2 --runs 3

Two sites train through `fedbucket.simulate`, on the opinions that `make lora-text` downloads (Hutto and Gilbert, 2014).
dinov2 needs the images of `make pretrained`. A gain is the fall of the loss on other examples.
The default was chosen on all but t5.
"""

import argparse
import io
import json
import random
import tarfile
import zipfile
from collections.abc import Callable, Sequence
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import torch
from torch import Tensor
from torch.utils.data import default_collate

import fedbucket
from fedbucket.studies.create.methods import LOCAL_ADAMW

RATES = (0.0003, 0.001, 0.003, 0.01)
TINY_BERT = "google/bert_uncased_L-2_H-128_A-2"
_TEXTS = Path(".cache/texts/vaderSentiment-0.5.zip")
_TEST_TEXTS = 256

Example = dict[str, Tensor]


class Job(NamedTuple):
    """A model with a new adapter, and its examples, of which each site gets `site_size`."""

    model: Any
    examples: list[Example]
    site_size: int
    rounds: int


def read_opinions(sources: Sequence[str] = ("amazonReviewSnippets",), seed: int = 0) -> list[tuple[str, int]]:
    """Return clearly negative (0) or positive (1) texts, in the random order of `seed`."""
    with zipfile.ZipFile(_TEXTS) as package:
        content = package.read("vaderSentiment-0.5/additional_resources/hutto_ICWSM_2014.tar.gz")
    lines = []
    with tarfile.open(fileobj=io.BytesIO(content)) as archive:
        for source in sources:
            file = archive.extractfile(f"hutto_ICWSM_2014/{source}_GroundTruth.txt")
            assert file is not None, "the archive has this file"
            lines += file.read().decode(errors="replace").splitlines()
    opinions = []
    for line in lines:
        _, rating, text = line.split("\t")
        if abs(float(rating)) > 1:
            opinions.append((text, int(float(rating) > 0)))
    random.Random(seed).shuffle(opinions)
    return opinions


def _load(name: str, head: str, task_type: str, rank: int) -> tuple[Any, Any]:
    """Return a model with PEFT's default adapter, and its tokenizer."""
    import peft
    import transformers

    library: Any = transformers
    base = getattr(library, f"AutoModelFor{head}").from_pretrained(name)
    model = peft.get_peft_model(base, peft.LoraConfig(r=rank, task_type=task_type))
    return model, library.AutoTokenizer.from_pretrained(name)


def encode_text(tokenizer: Any, text: str, length: int = 16) -> Example:
    tokens = tokenizer(text, max_length=length, padding="max_length", truncation=True)
    return {name: torch.tensor(tokens[name]) for name in ("input_ids", "attention_mask")}


def build_gpt2() -> Job:
    """Predict the next token."""
    model, tokenizer = _load("distilbert/distilgpt2", "CausalLM", "CAUSAL_LM", rank=8)
    length = 8
    tokens = [torch.tensor(tokenizer(text)["input_ids"][:length]) for text, _ in read_opinions()]
    examples = [{"input_ids": ids, "labels": ids} for ids in tokens if len(ids) == length]
    return Job(model, examples, site_size=128, rounds=5)


def build_bert() -> Job:
    """Classify opinions, with a new head."""
    model, tokenizer = _load(TINY_BERT, "SequenceClassification", "SEQ_CLS", rank=4)
    examples = [{**encode_text(tokenizer, text), "labels": torch.tensor(label)} for text, label in read_opinions()]
    return Job(model, examples, site_size=500, rounds=10)


def build_t5() -> Job:
    """Answer an opinion with one word."""
    model, tokenizer = _load("google-t5/t5-small", "Seq2SeqLM", "SEQ_2_SEQ_LM", rank=16)
    answers = [torch.tensor(tokenizer(word)["input_ids"][:1]) for word in ("bad", "good")]
    examples = [{**encode_text(tokenizer, text), "labels": answers[label]} for text, label in read_opinions()]
    return Job(model, examples, site_size=128, rounds=5)


def build_dinov2() -> Job:
    """Classify garments with the first four layers of a vision transformer, and a new head."""
    import peft
    import transformers

    from examples.pretrained import read_fashion  # needs Pillow

    library: Any = transformers
    options = {"num_hidden_layers": 4, "num_labels": 10, "out_features": None, "out_indices": None}
    base = library.AutoModelForImageClassification.from_pretrained("facebook/dinov2-small", **options)
    adapter = peft.LoraConfig(r=8, target_modules=["q_proj", "v_proj"], modules_to_save=["classifier"])
    pixels, labels = read_fashion("t10k", 1024)
    images = (torch.tensor(pixels)[:, None].expand(-1, 3, -1, -1) / 255 - 0.29) / 0.35
    pairs = zip(images, torch.tensor(labels), strict=True)
    examples = [{"pixel_values": image, "labels": label} for image, label in pairs]
    return Job(peft.get_peft_model(base, adapter), examples, site_size=256, rounds=6)


JOBS: dict[str, Callable[[], Job]] = {"gpt2": build_gpt2, "bert": build_bert, "t5": build_t5, "dinov2": build_dinov2}


@torch.no_grad()
def measure_loss(model: Any, examples: list[Example]) -> float:
    return float(model.eval()(**default_collate(examples)).loss)


def measure_gain(job: Job, rate: float | None) -> float:
    """Return by how much a study lowers the test loss. A rate of None takes the default."""
    test = job.examples[:_TEST_TEXTS]
    training = job.examples[_TEST_TEXTS:][: 2 * job.site_size]
    sites = {"north": training[::2], "south": training[1::2]}
    options: dict[str, Any] = {"epsilon": None, "local_epochs": 1, "rounds": job.rounds, "learning_rate": rate}
    run = fedbucket.simulate(job.model, sites, baselines=False, quiet=True, **options)
    return measure_loss(job.model, test) - measure_loss(run.model(), test)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("jobs", nargs="+", choices=JOBS)
    parser.add_argument("--runs", type=int, default=1, help="each with another initial adapter")
    parser.add_argument("--plain-mean", action="store_true", help="turn train.moment_weights off")
    arguments = parser.parse_args()
    for name, seed in product(arguments.jobs, range(arguments.runs)):
        torch.manual_seed(seed)
        job = JOBS[name]()
        for rate in (None, *RATES):
            with patch.dict(LOCAL_ADAMW.train, moment_weights=not arguments.plain_mean):
                row = {"job": name, "run": seed, "rate": rate or "default", "gain": measure_gain(job, rate)}
            print(json.dumps(row), flush=True)


if __name__ == "__main__":
    main()
