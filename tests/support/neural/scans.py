"""Made-up scans with one bright lesion, and models whose predictions are known."""

import torch
from torch import nn

from tests.support.neural.tasks import make_task


def draw_scans(shapes, seed=0, lesion=3):
    """Return a noisy image and its mask for each shape. Both have one channel."""
    generator = torch.Generator().manual_seed(seed)
    scans = []
    for shape in shapes:
        mask = torch.zeros(1, *shape)
        corner = [int(torch.randint(size - lesion + 1, (), generator=generator)) for size in shape]
        mask[(0, *(slice(start, start + lesion) for start in corner))] = 1
        scans.append((4 * mask + torch.randn(mask.shape, generator=generator), mask))
    return scans


def build_threshold(level=2.0, classes=1):
    """Return a model of images that calls each pixel above `level` a lesion."""
    model = nn.Conv2d(1, classes, 1)
    with torch.no_grad():
        model.weight.zero_()[-1] = 1
        model.bias.zero_()[-1] = -level
    return model


def compute_overlap(predicted, masks):
    predicted = predicted.flatten(1).float()
    masks = masks.flatten(1).float()
    return (2 * (predicted * masks).sum(dim=1) / (predicted.sum(dim=1) + masks.sum(dim=1))).mean()


def dice(output, masks):
    predicted = output.sigmoid() >= 0.5 if output.shape[1] == 1 else output.argmax(dim=1)
    return {"dice": compute_overlap(predicted, masks).item()}


def dice_loss(output, masks):
    return 1 - compute_overlap(output.sigmoid(), masks)


def stack(examples):
    return torch.stack([image for image, _ in examples]), torch.stack([mask for _, mask in examples])


def make_scoring_task(**functions):
    return make_task(**{"model": build_threshold, "data": lambda *_: None, **functions})
