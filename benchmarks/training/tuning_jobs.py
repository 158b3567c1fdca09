"""Draw jobs of fine-tuning: a pretrained model, what is new or frozen in it, and 3 to 10 sites that differ.

Each run of 16 jobs has every design once, in a random order. The images are from Fashion-MNIST, and the texts from
Hutto and Gilbert (2014).
"""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import product
from typing import Any, NamedTuple, TypeVar

import numpy as np
import torch
from numpy.random import Generator as Random
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.training.adapter_rates import TINY_BERT
from benchmarks.training.backbones import BACKBONES, Backbone
from benchmarks.training.fine_tuning import Classifier
from benchmarks.training.small_jobs import Rows, join_rows, to_floats
from examples.lora_text.__main__ import LENGTH, load_labelled_texts
from examples.pretrained import read_fashion

Option = TypeVar("Option")

TEXT_MODEL = "tiny BERT"
DESIGNS = (
    *product(BACKBONES, ("new head", "frozen backbone", "new decoder", "new first layer")),
    *product([TEXT_MODEL], ("new head", "new head", "frozen backbone", "LoRA")),
)

_TRAINING_ROWS = 576
_TEST_FACTOR = 3  # a site's test rows per training row
_MAX_SIZE_RATIO = 4
_CLASSES = 10
_SIDE = 32
_MASK_SIDE = 8
_DECODER_WIDTH = 24
_GARMENT_BRIGHTNESS = 0.15  # a darker pixel is background
_IMAGENET_MEAN = 0.45
_IMAGENET_SD = 0.225
_BYTES_SHARE = 0.2  # of the image jobs leave their pixels between 0 and 255


class TuningJob(NamedTuple):
    """A job. The test set has rows of every site, in proportion to its size."""

    model: str
    change: str
    difference: str
    build: Callable[[], nn.Module]
    sites: dict[str, Rows]
    test: Rows


class _ImageModel(nn.Module):
    """A backbone with a linear head, or with a decoder that gives each cell of an 8 × 8 grid a class or background."""

    def __init__(self, backbone: Backbone, change: str) -> None:
        super().__init__()
        self.backbone = backbone
        with torch.no_grad():
            fine, coarse = backbone.eval()(torch.zeros(1, 3, _SIDE, _SIDE))
        backbone.train().requires_grad_(change != "frozen backbone")
        if change == "new first layer":
            old = backbone.first
            backbone.first = nn.Conv2d(1, old.out_channels, 3, stride=2, padding=1, bias=False)
        self.has_decoder = change == "new decoder"
        if self.has_decoder:
            self.head: nn.Module = nn.Sequential(
                *_decoding_layers(fine.shape[1] + coarse.shape[1], side=1),
                *_decoding_layers(_DECODER_WIDTH, side=3),
                nn.Conv2d(_DECODER_WIDTH, _CLASSES + 1, 1),
            )
        else:
            self.head = nn.Linear(coarse.shape[1], _CLASSES)

    def forward(self, images: Tensor) -> Any:
        channels = images.expand(-1, self.backbone.first.in_channels, -1, -1)
        fine, coarse = self.backbone(channels)
        if self.has_decoder:
            return self.head(torch.cat([fine, functional.interpolate(coarse, _MASK_SIDE)], dim=1))
        return self.head(coarse.mean(dim=(2, 3)))


def _decoding_layers(inputs: int, side: int) -> list[nn.Module]:
    convolution = nn.Conv2d(inputs, _DECODER_WIDTH, side, padding=side // 2, bias=False)
    return [convolution, nn.BatchNorm2d(_DECODER_WIDTH), nn.ReLU()]


def _build_image_model(model: str, change: str) -> nn.Module:
    return _ImageModel(BACKBONES[model](), change)


def _build_text_model(vocabulary: Tensor, change: str) -> nn.Module:
    """Return the tiny BERT with only the embeddings of `vocabulary`, which saves time."""
    import peft

    model = Classifier()
    table = model.network.get_input_embeddings()
    table.weight = nn.Parameter(table.weight.detach()[vocabulary])
    table.num_embeddings = len(vocabulary)
    if change == "frozen backbone":
        model.network.bert.requires_grad_(requires_grad=False)
    if change == "LoRA":
        model.network = peft.get_peft_model(model.network, peft.LoraConfig(r=4, task_type="SEQ_CLS"))
    return model


def draw_job(seed: int, number: int) -> TuningJob:
    """Return a job, which depends only on the seed and its number."""
    run, place = divmod(number, len(DESIGNS))
    order = np.random.default_rng([seed, run]).permutation(len(DESIGNS))
    model, change = DESIGNS[order[place]]
    random = np.random.default_rng([seed, run, place + 1])
    shares = random.uniform(1, _MAX_SIZE_RATIO) ** random.random(random.integers(3, 11))
    sizes = np.round(_TRAINING_ROWS * shares / shares.sum()).astype(int).tolist()

    if model == TEXT_MODEL:
        difference, vocabulary, site_rows = _draw_texts(random, sizes)
        build = partial(_build_text_model, vocabulary, change)
    else:
        difference, site_rows = _draw_images(random, sizes, has_masks=change == "new decoder")
        build = partial(_build_image_model, model, change)
    sites = {}
    tests = []
    for site, (size, (inputs, targets)) in enumerate(zip(sizes, site_rows, strict=True)):
        sites[f"site-{site}"] = inputs[:size], targets[:size]
        tests.append((inputs[size:], targets[size:]))
    return TuningJob(model, change, difference, build, sites, join_rows(tests))


def _pick(random: Random, options: Sequence[Option]) -> Option:
    return options[int(random.integers(len(options)))]


def divide_rows(random: Random, groups: Tensor, sizes: list[int], concentration: float | None) -> list[Tensor]:
    """Return each site's training and test rows. Its groups have Dirichlet shares, or with None the overall ones."""
    is_free = np.ones(len(groups), dtype=bool)
    site_rows = []
    for size in sizes:
        chances = is_free.astype(float)
        if concentration is not None:
            shares = random.dirichlet([concentration] * len(groups.bincount())) + 1e-6
            chances *= (shares / groups.bincount().numpy())[groups.numpy()]
        rows = random.choice(len(groups), (1 + _TEST_FACTOR) * size, replace=False, p=chances / chances.sum())
        is_free[rows] = False
        site_rows.append(torch.tensor(random.permutation(rows)))
    return site_rows


def _draw_images(random: Random, sizes: list[int], has_masks: bool) -> tuple[str, list[Rows]]:
    pixels, classes = read_fashion("train", 20_000)
    labels = torch.tensor(classes)
    difference = _pick(random, ["alike", "scanners", "scanners", "classes", "classes", "scanners and classes"])
    concentration = _pick(random, [0.3, 1.0]) if "classes" in difference else None
    has_bytes = random.random() < _BYTES_SHARE

    site_rows = []
    for rows in divide_rows(random, labels, sizes, concentration):
        images = functional.pad(to_floats(pixels[rows.numpy()])[:, None] / 255, (2, 2, 2, 2))
        targets = labels[rows]
        if has_masks:
            is_garment = functional.adaptive_avg_pool2d(images, _MASK_SIDE)[:, 0] > _GARMENT_BRIGHTNESS
            targets = is_garment * (1 + targets[:, None, None])
        if "scanners" in difference:
            images = _scan(random, images)
        site_rows.append((255 * images if has_bytes else (images - _IMAGENET_MEAN) / _IMAGENET_SD, targets))
    return f"{difference}, bytes" if has_bytes else difference, site_rows


def _scan(random: Random, images: Tensor) -> Tensor:
    """Return images with one scanner's contrast, brightness and noise. One scanner in five inverts them."""
    if random.random() < 0.2:
        images = 1 - images
    contrast = random.uniform(0.4, 1)
    brightness = random.uniform(0, 1 - contrast)
    noise = random.uniform(0, 0.05) * to_floats(random.standard_normal(images.shape))
    return contrast * images + brightness + noise


def _draw_texts(random: Random, sizes: list[int]) -> tuple[str, Tensor, list[Rows]]:
    """Return how the sites differ, the tokens that occur, and each site's texts as indices into those tokens."""
    from transformers import AutoTokenizer

    by_source = load_labelled_texts(neutral_limit=1.0).values()
    texts = [text for examples in by_source for text, _ in examples]
    labels = torch.tensor([int(is_positive) for examples in by_source for _, is_positive in examples])
    sources = torch.tensor([source for source, examples in enumerate(by_source) for _ in examples])
    difference = _pick(random, ["alike", "sources", "sources", "classes", "classes"])
    groups = sources if difference == "sources" else labels
    concentration = {"alike": None, "sources": 0.3, "classes": 1.0}[difference]
    site_rows = divide_rows(random, groups, sizes, concentration)

    tokenizer = AutoTokenizer.from_pretrained(TINY_BERT)
    own_texts = [texts[row] for row in torch.cat(site_rows)]
    encoded = tokenizer(own_texts, max_length=LENGTH, padding="max_length", truncation=True, return_tensors="pt")
    vocabulary, tokens = encoded["input_ids"].unique(return_inverse=True)  # the padding stays 0
    site_tokens = tokens.split([len(rows) for rows in site_rows])
    return difference, vocabulary, [(own, labels[rows]) for own, rows in zip(site_tokens, site_rows, strict=True)]
