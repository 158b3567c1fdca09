"""The guide's recipe for a head on fixed features runs, and no example changes another's features."""

import re
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import torch
from torch import nn

from fedbucket import Standardize

GUIDE = Path(__file__).parents[3] / "docs/how-to/own-training-loop.md"


def run_recipe(base, images):
    """Return the examples that the recipe passes to `round.train`."""
    section = GUIDE.read_text(encoding="utf-8").partition("### Train a head on fixed features")[2]
    code = re.findall(r"```python\n(.*?)```", section, re.DOTALL)[0]
    passed = []
    round_ = SimpleNamespace(train=lambda head, examples: passed.append(examples))
    library = SimpleNamespace(connect=lambda _: nullcontext(SimpleNamespace(rounds=lambda: [round_])))
    library.Standardize = Standardize
    exec(code, {"torch": torch, "fedbucket": library, "base": base, "images": images, "labels": None})
    ((features, _),) = passed
    return features


def test_an_extreme_example_changes_no_bit_of_the_others():
    base = nn.Sequential(nn.Conv2d(1, 3, 3), nn.BatchNorm2d(3), nn.Dropout(), nn.Flatten(), nn.Linear(75, 33))
    images = torch.randn(20, 1, 7, 7)
    with_extreme = run_recipe(base.train(), torch.cat([1e6 * images[:1], images]))
    assert torch.equal(with_extreme[1:], run_recipe(base.train(), images))
