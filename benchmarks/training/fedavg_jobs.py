"""The jobs of `fedavg`, each with sites that differ: a pretrained BERT, a U-Net, a Cox network and classifiers."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

import fedbucket
from benchmarks.training.fine_tuning import Classifier, load_opinions
from benchmarks.training.risk_jobs import divide_by_event_rate, read_credit, read_starter, score_event_ratio
from benchmarks.training.skewed_jobs import SKEWED_JOBS, divide_by_class
from benchmarks.training.small_jobs import build_mlp
from examples.pretrained import read_fashion
from fedbucket.studies.create import task as starter_task
from fedbucket.table_models.evaluation.concordance import count_concordant

Rows = tuple[Tensor, Tensor]

_SCANNERS = {"large": (300, 1.0, 0.05), "dark": (150, 2.0, 0.1), "pale": (100, 0.5, 0.2)}  # images, gamma, noise
_TEST_IMAGES = 100  # per site
_TOPS = (0, 2, 4, 6)  # the classes of Fashion-MNIST that are segmented


@dataclass(frozen=True)
class Job:
    """The data, the model's builder, its loss, score(output, target), and Flower's rates and optimizer.

    Every score is best at 1.
    """

    sites: dict[str, Rows]
    test: Rows
    build: Callable[[], nn.Module]
    loss: Callable[[Tensor, Tensor], Tensor]
    score: Callable[[Tensor, Tensor], float]
    rates: tuple[float, ...] = (1e-3, 3e-3, 1e-2)
    uses_sgd: bool = False
    momentum: float = 0.9  # of SGD


def load_job(name: str, survival: Path | None, seed: int = 0) -> Job:
    """Return a job. "cox" needs the folder `survival`, and `seed` divides the rows of a skewed job or of "events"."""
    if name in SKEWED_JOBS:
        read, build = SKEWED_JOBS[name]
        sites, test = divide_by_class(read(), seed)
        return Job(sites, test, build, nn.CrossEntropyLoss(), _score_accuracy, rates=(0.01, 0.03, 0.1), uses_sgd=True)
    if name == "starter":
        loss = nn.CrossEntropyLoss()
        return Job(*read_starter(), starter_task.model, loss, _score_accuracy, (0.1, 0.3, 1.0), uses_sgd=True)
    if name == "events":
        sites, test = divide_by_event_rate(read_credit(), site_size=400, test_size=1500, seed=seed)
        build = partial(build_mlp, test[0].shape[1], 32, 2)
        return Job(sites, test, build, nn.CrossEntropyLoss(), score_event_ratio, (0.003, 0.01, 0.03), uses_sgd=True)
    if name == "bert":
        return Job(*load_opinions(), Classifier, nn.CrossEntropyLoss(), _score_accuracy, rates=(3e-5, 1e-4, 3e-4))
    if name == "unet":
        return _load_mosaics()
    assert survival is not None, "the command checks that"
    return _load_survival(survival)


def _score_accuracy(output: Tensor, labels: Tensor) -> float:
    return float((output.argmax(dim=1) == labels).float().mean())


def _convolve(inputs: int, outputs: int) -> nn.Module:
    return nn.Sequential(nn.Conv2d(inputs, outputs, 3, padding=1), nn.BatchNorm2d(outputs), nn.ReLU())


class _UNet(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.top = _convolve(1, 8)
        self.middle = nn.Sequential(nn.MaxPool2d(2), _convolve(8, 16))
        self.bottom = nn.Sequential(nn.MaxPool2d(2), _convolve(16, 32), _convolve(32, 16), nn.Upsample(scale_factor=2))
        self.up = nn.Sequential(_convolve(32, 8), nn.Upsample(scale_factor=2))
        self.head = nn.Sequential(_convolve(16, 8), nn.Conv2d(8, 1, 1))

    def forward(self, images: Tensor) -> Any:
        top = self.top(images)
        middle = self.middle(top)
        up = self.up(torch.cat([middle, self.bottom(middle)], dim=1))
        return self.head(torch.cat([top, up], dim=1))


def _load_mosaics() -> Job:
    """Segment the tops in mosaics of four garments. Each site has its own contrast and noise."""
    pixels, labels = read_fashion("t10k", 4000)
    garments = functional.avg_pool2d(torch.tensor(pixels).float() / 255, 2)
    is_top = torch.from_numpy(np.isin(labels, _TOPS))
    masks = _join_tiles((garments > 0.1) & is_top[:, None, None]).float()
    mosaics = _join_tiles(garments)

    generator = torch.Generator().manual_seed(0)
    sites = {}
    tests = []
    start = 0
    for site, (count, gamma, noise_sd) in _SCANNERS.items():
        own = slice(start, start + count + _TEST_IMAGES)
        images = mosaics[own] ** gamma + noise_sd * torch.randn(mosaics[own].shape, generator=generator)
        sites[site] = images[:count], masks[own][:count]
        tests.append((images[count:], masks[own][count:]))
        start = own.stop
    test_images, test_masks = (torch.cat(parts) for parts in zip(*tests, strict=True))
    return Job(sites, (test_images, test_masks), _UNet, nn.BCEWithLogitsLoss(), _score_dice)


def _join_tiles(tiles: Tensor) -> Tensor:
    return tiles.reshape(-1, 2, 2, 14, 14).transpose(2, 3).reshape(-1, 1, 28, 28)


def _score_dice(logits: Tensor, masks: Tensor) -> float:
    predicted = logits > 0
    return float(2 * (predicted * masks).sum() / (predicted.sum() + masks.sum()))


def _load_survival(folder: Path) -> Job:
    def read(file: Path) -> Rows:
        rows = torch.from_numpy(np.loadtxt(file, np.float32, delimiter=",", skiprows=1))
        return rows[:, :-2], rows[:, -2:]

    def build() -> nn.Module:
        columns = test[0].shape[1]
        return nn.Sequential(fedbucket.Standardize(columns), nn.Linear(columns, 32), nn.ReLU(), nn.Linear(32, 1))

    test = read(folder / "test.csv")
    sites = {file.stem: read(file) for file in sorted(folder.glob("site-*.csv"))}
    return Job(sites, test, build, _cox_loss, _score_concordance)


def _cox_loss(risks: Tensor, targets: Tensor) -> Tensor:
    order = targets[:, 0].argsort(descending=True)
    log_shares = risks[order, 0] - risks[order, 0].logcumsumexp(0)
    events = targets[order, 1]
    return -(log_shares * events).sum() / events.sum().clamp(min=1)


def _score_concordance(risks: Tensor, targets: Tensor) -> float:
    times, events = targets.double().numpy().T
    concordant, pairs, _ = count_concordant(risks[:, 0].double().numpy(), times, events)
    return concordant / pairs if pairs else np.nan
