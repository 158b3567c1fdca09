"""Compare FedAvg's default with the plain mean and with pooled training. Prints JSON.

    python -m benchmarks.weighted_mean --job wages --job word-lstm --runs 1

The twelve small jobs and the two text jobs have three alike sites. The jobs "…-events" have five sites with unequal
event rates, and in "unequal-…", the sites with more events are smaller. "pretrained" and "adapter" train a tiny BERT,
in full or by LoRA, on the texts of `make lora-text`. The ResNet and "unseen-inputs" need the images of
`make pretrained`. Pooled training uses AdamW for one epoch per round, at the better of two falling rates, which is
chosen on the test set.
"""

import re
import warnings
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from pydoc_data.topics import topics
from statistics import fmean
from typing import Any, NamedTuple
from unittest.mock import patch

import click
import pandas as pd
import torch
from torch import Tensor, nn
from torch.nn import functional

import fedbucket
from benchmarks.printing import publish
from benchmarks.training import small_jobs
from benchmarks.training.adapter_rates import TINY_BERT, encode_text, read_opinions
from benchmarks.training.fine_tuning import Classifier
from benchmarks.training.resnet_jobs import load_resnet_job
from benchmarks.training.risk_jobs import divide_by_event_rate, read_credit, score_event_ratio
from benchmarks.training.skewed_jobs import SKEWED_JOBS
from benchmarks.training.small_jobs import Job, Rows, Score, join_rows
from fedbucket.studies.create.methods import LOCAL_ADAMW

_SITES = ("north", "south", "west")
_MEANS = {"weighted": {}, "plain": {"moment_weights": False}}
_POOLED = "pooled"
_BATCH_SIZE = 32
_PRETRAINED_RATES = (1e-4, 1e-3)
_WIDTH = 48  # of the LSTM


class Study(NamedTuple):
    """A job, its training rows by site, its rounds, and the rates that pooled training tries."""

    job: Job
    sites: dict[str, Rows]
    rounds: int = 20
    pooled_rates: tuple[float, ...] = (0.002, 0.01)


def _divide_evenly(load: Callable[[], Job]) -> Study:
    job = load()
    inputs, targets = job.train
    parts = zip(inputs.chunk(len(_SITES)), targets.chunk(len(_SITES)), strict=True)
    return Study(job, dict(zip(_SITES, parts, strict=True)))


def _number_words(words: Iterable[str], size: int) -> dict[str, int]:
    """Number the most frequent words from 1 on. 0 stands for all others."""
    return {word: number for number, (word, _) in enumerate(Counter(words).most_common(size - 1), start=1)}


class _NextWord(nn.Module):
    def __init__(self, words: int) -> None:
        super().__init__()
        self.embed = nn.Embedding(words, _WIDTH)
        self.lstm = nn.LSTM(_WIDTH, _WIDTH, batch_first=True)
        self.head = nn.Linear(_WIDTH, words)

    def forward(self, words: Tensor) -> Any:
        hidden, _ = self.lstm(self.embed(words))
        return self.head(hidden)


def _word_lstm() -> Job:
    """Predict the next word of Python's help texts. The score is the perplexity."""
    paragraphs = dict.fromkeys("\n".join(topics.values()).split("\n\n"))
    words = re.findall(r"\w+|\S", " ".join(paragraphs).lower())
    numbers = _number_words(words, 600)
    rows = torch.tensor([numbers.get(word, 0) for word in words]).unfold(0, 9, 9)

    def loss(output: Tensor, targets: Tensor) -> Tensor:
        return functional.cross_entropy(output.flatten(0, 1), targets.flatten())

    def score(output: Tensor, targets: Tensor) -> Score:
        return Score(float(loss(output, targets).exp()))

    return Job(*small_jobs.split_rows(rows[:, :-1], rows[:, 1:], 1920), partial(_NextWord, 600), loss, score)


def _bag_of_words() -> Job:
    """Predict the artist, one of the 60 most frequent, from the words of a work's title and medium."""
    frame = small_jobs.read_table("modeldata", "tate_text")
    frame = frame[frame.artist.isin(frame.artist.value_counts().index[:60])]
    texts = [re.findall("[a-z]+", str(text).lower()) for text in frame.title + " " + frame.medium]
    numbers = _number_words((word for text in texts for word in text), 1500)
    bags = torch.zeros(len(texts), 1500)
    for bag, text in zip(bags, texts, strict=True):
        bag[[numbers.get(word, 0) for word in text]] = 1
    rows = small_jobs.split_rows(bags, torch.tensor(pd.factorize(frame.artist)[0]), 1600)
    return Job(*rows, partial(nn.Linear, 1500, 60), nn.CrossEntropyLoss(), small_jobs.score_classes)


def _build_adapted() -> nn.Module:
    import peft

    model = Classifier()
    model.network = peft.get_peft_model(model.network, peft.LoraConfig(r=4, task_type="SEQ_CLS"))
    return model


def _score_events(output: Tensor, labels: Tensor) -> Score:
    return Score(score_event_ratio(output, labels), log_loss=float(functional.cross_entropy(output, labels)))


def _bad_loans() -> Study:
    sites, test = divide_by_event_rate(read_credit(), site_size=400, test_size=1100, seed=0, is_unequal=True)
    build = partial(small_jobs.build_mlp, test[0].shape[1], 32, 2)
    return Study(Job(join_rows(sites.values()), test, build, nn.CrossEntropyLoss(), _score_events), sites)


def _unseen_inputs() -> Study:
    """Three sites of 60 images have inverted ones, which the site of 3,000 lacks. The test set has only such images."""
    read_clothes, build = SKEWED_JOBS["dense"]
    images, labels = read_clothes()
    sites = {"large": (images[:3000], labels[:3000])}
    for start in (3000, 3060, 3120):
        sites[f"tiny-{start}"] = -images[start : start + 60], labels[start : start + 60]
    test = -images[3180:], labels[3180:]
    return Study(Job(join_rows(sites.values()), test, build, nn.CrossEntropyLoss(), small_jobs.score_classes), sites)


def _resnet(*, has_scanners: bool) -> Study:
    return Study(*load_resnet_job(has_scanners=has_scanners), rounds=8, pooled_rates=_PRETRAINED_RATES)


def _negative_opinions(build: Callable[[], nn.Module], *, is_unequal: bool = False) -> Study:
    """The event is a negative opinion. The score is the predicted over the observed events."""
    from transformers import AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(TINY_BERT)
    opinions = read_opinions(("amazonReviewSnippets", "movieReviewSnippets", "tweets"))
    tokens = torch.stack([encode_text(tokenizer, text)["input_ids"] for text, _ in opinions])
    is_negative = 1 - torch.tensor([label for _, label in opinions])
    sites, test = divide_by_event_rate((tokens, is_negative), 200, test_size=2000, seed=0, is_unequal=is_unequal)
    job = Job(join_rows(sites.values()), test, build, nn.CrossEntropyLoss(), _score_events)
    return Study(job, sites, pooled_rates=_PRETRAINED_RATES)


JOBS: dict[str, Callable[[], Study]] = {
    **{name: partial(_divide_evenly, load) for name, load in small_jobs.JOBS.items() if not name.startswith("raw-")},
    "word-lstm": partial(_divide_evenly, _word_lstm),
    "bag-of-words": partial(_divide_evenly, _bag_of_words),
    "pretrained-events": partial(_negative_opinions, Classifier),
    "adapter-events": partial(_negative_opinions, _build_adapted),
    "unequal-events": _bad_loans,
    "unequal-pretrained-events": partial(_negative_opinions, Classifier, is_unequal=True),
    "unequal-adapter-events": partial(_negative_opinions, _build_adapted, is_unequal=True),
    "unseen-inputs": _unseen_inputs,
    "resnet-scanners": partial(_resnet, has_scanners=True),
    "resnet-classes": partial(_resnet, has_scanners=False),
}


def _train_pooled(study: Study, rate: float, seed: int) -> Score:
    job = study.job
    inputs, targets = job.train
    torch.manual_seed(seed)
    model = job.build().train()
    optimizer = torch.optim.AdamW(model.parameters(), rate, fused=True)
    for epoch in range(study.rounds):
        optimizer.param_groups[0]["lr"] = rate * (1 - epoch / study.rounds)
        for batch in torch.split(torch.randperm(len(targets)), _BATCH_SIZE):
            if len(batch) > 1:  # batch normalisation needs two rows
                optimizer.zero_grad()
                torch.autograd.backward(job.loss(model(inputs[batch]), targets[batch]))
                optimizer.step()
    return job.evaluate(model)


def _score_run(study: Study, mean: str, seed: int, rate: float | None) -> Score:
    job = study.job
    if mean == _POOLED:
        scores = [_train_pooled(study, pooled_rate, seed) for pooled_rate in study.pooled_rates]
        if job.score is _score_events:  # a ratio does not rank the models
            return min(scores, key=lambda score: score.log_loss or 0)
        return min(scores, key=lambda score: abs(score.value - 1))  # an accuracy, r² or perplexity is best at 1
    options: dict[str, Any] = {"epsilon": None, "local_epochs": 1, "rounds": study.rounds, "learning_rate": rate}
    torch.manual_seed(seed)
    with (
        patch.dict(LOCAL_ADAMW.train, _MEANS[mean]),  # `simulate` has no argument for these settings
        warnings.catch_warnings(action="ignore", category=fedbucket.StudyWarning),
    ):
        run = fedbucket.simulate(job.build(), study.sites, job.loss, baselines=False, quiet=True, **options)
    return job.evaluate(run.model())


def measure(study: Study, mean: str, runs: int, rate: float | None) -> dict[str, float]:
    """Return the means of a job's scores."""
    scores = [_score_run(study, mean, seed, rate)._asdict() for seed in range(runs)]
    return {name: fmean(score[name] for score in scores) for name, value in scores[0].items() if value is not None}


@click.command(help=__doc__)
@click.option("--job", "jobs", type=click.Choice(list(JOBS)), multiple=True, help="Repeatable.  [default: all]")
@click.option(
    "--mean", "means", type=click.Choice([*_MEANS, _POOLED]), multiple=True, help="Repeatable.  [default: all]"
)
@click.option("--runs", type=click.IntRange(min=1), default=1, show_default=True)
@click.option("--learning-rate", type=float, help="One first rate for all weights.")
@click.option("--out", type=click.Path(path_type=Path), help="Also write the JSON to this file.")
def main(
    jobs: tuple[str, ...], means: tuple[str, ...], runs: int, learning_rate: float | None, out: Path | None
) -> None:
    results: dict[str, dict[str, Any]] = {}
    for name in jobs or JOBS:
        study = JOBS[name]()
        results[name] = {}
        for mean in means or [*_MEANS, _POOLED]:
            results[name][mean] = measure(study, mean, runs, learning_rate)
        click.echo(f"{name}: {results[name]}", err=True)
    publish(results, out)


if __name__ == "__main__":
    main()
