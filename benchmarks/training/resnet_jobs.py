"""Fine-tune a pretrained ResNet-18 on Fashion-MNIST, at four unequal sites with different scanners or classes."""

from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.training.small_jobs import Job, Rows, join_rows, score_classes, to_floats
from examples.pretrained import read_fashion

_SIZES = (480, 240, 120, 120)
_SCANNERS = ((1.0, 0.0), (0.5, 0.4), (0.4, 0.0), (-0.8, 0.9))  # contrast and brightness
_OWN_SHARE = 0.85  # of a site's images have one of its own classes
_IMAGENET_MEAN = 0.45
_IMAGENET_SD = 0.225


class _ResNet(nn.Module):
    def __init__(self) -> None:
        import transformers

        super().__init__()
        loader: Any = transformers.AutoModelForImageClassification
        self.network = loader.from_pretrained("microsoft/resnet-18", num_labels=10, ignore_mismatched_sizes=True)

    def forward(self, images: Tensor) -> Any:
        colours = ((images - _IMAGENET_MEAN) / _IMAGENET_SD).expand(-1, 3, -1, -1)
        return self.network(pixel_values=colours).logits


def _assign_by_class(labels: Tensor) -> Tensor:
    """Return each image's site. The sites own four, two, two and two of the classes."""
    generator = torch.Generator().manual_seed(0)
    owners = (labels // 2 - 1).clamp(min=0)
    is_own = torch.rand(len(labels), generator=generator) < _OWN_SHARE
    return torch.where(is_own, owners, torch.randint(len(_SIZES), labels.shape, generator=generator))


def load_resnet_job(*, has_scanners: bool) -> tuple[Job, dict[str, Rows]]:
    """Return the job and its sites. The test set has as many images of each site as that site trains on."""
    pixels, classes = read_fashion("train", 4000)
    images = functional.pad(to_floats(pixels)[:, None] / 255, (2, 2, 2, 2))
    labels = torch.tensor(classes)
    owners = torch.arange(len(labels)) % len(_SIZES) if has_scanners else _assign_by_class(labels)

    sites = {}
    tests = []
    for site, size in enumerate(_SIZES):
        contrast, brightness = _SCANNERS[site] if has_scanners else (1.0, 0.0)
        own_images = contrast * images[owners == site] + brightness
        own_labels = labels[owners == site]
        sites[f"site-{site}"] = own_images[:size], own_labels[:size]
        tests.append((own_images[size : 2 * size], own_labels[size : 2 * size]))
    return Job(join_rows(sites.values()), join_rows(tests), _ResNet, nn.CrossEntropyLoss(), score_classes), sites
