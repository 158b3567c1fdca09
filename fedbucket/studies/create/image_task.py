"""Images: a small residual network with group norm, which trains under privacy, too (batch norm mixes the examples).

Set each client's `data` to a folder with a subfolder per class, and LABELS to the names of all classes. A task is plain
torch and imports nothing from fedbucket; each organisation deploys its own copy.
"""

from pathlib import Path
from zlib import crc32

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset

LABELS = ("disc", "square", "cross", "stripes")
SIZE = 28  # pixels of a side, in grey
VALIDATION = 5  # one image in so many is held out


class Block(nn.Module):
    """Two convolutions, and what came in added to what goes out; the second size is half the first."""

    def __init__(self, before: int, channels: int) -> None:
        super().__init__()
        self.body = nn.Sequential(
            nn.Conv2d(before, channels, 3, stride=2, padding=1, bias=False),
            nn.GroupNorm(8, channels),
            nn.ReLU(),
            nn.Conv2d(channels, channels, 3, padding=1, bias=False),
            nn.GroupNorm(8, channels),
        )
        self.shortcut = nn.Conv2d(before, channels, 1, stride=2, bias=False)

    def forward(self, images: Tensor) -> Tensor:
        return (self.body(images) + self.shortcut(images)).relu()


def model() -> nn.Module:
    blocks = [Block(1, 16), Block(16, 32), Block(32, 64)]
    return nn.Sequential(*blocks, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, len(LABELS)))


def read_folder(folder: Path) -> tuple[np.ndarray, np.ndarray]:
    """Return the images and labels of a folder that has a subfolder per class, named as in LABELS.

    Classes are numbered by LABELS. Numbering the folders, as torchvision's ImageFolder does, would give them other
    numbers at a site that lacks a class.
    """
    from PIL import Image, ImageOps  # pip install pillow

    images, labels = [], []
    for place in sorted(each for each in folder.iterdir() if each.is_dir() and not each.name.startswith(".")):
        if place.name not in LABELS:
            raise ValueError(f"{place} is not one of the classes {LABELS}: rename it, or add it to LABELS")
        for file in sorted(place.rglob("[!.]*")):
            if file.suffix.lower() in (".png", ".jpg", ".jpeg"):
                with Image.open(file) as image:
                    upright = ImageOps.exif_transpose(image)
                    pixels = np.asarray(upright.convert("F").resize((SIZE, SIZE)))
                    images.append(pixels / 257 if upright.mode.startswith("I") else pixels)  # 16 bits to 8
                labels.append(LABELS.index(place.name))
    return np.array(images).clip(0, 255).round().astype(np.uint8).reshape(-1, SIZE, SIZE), np.array(labels)


def data(source: str, split: str) -> Dataset[tuple[Tensor, ...]] | None:
    """Return a split (train, validation or test) of `source`.

    It is a folder with a subfolder per class, or a NumPy archive of images (n, 28, 28) and labels (n,).
    """
    if Path(source).is_dir():
        images, labels = read_folder(Path(source))
    else:
        with np.load(Path(source)) as arrays:
            images, labels = arrays["images"], arrays["labels"]
    # Each image decides alone, by its content, where it goes: under privacy one more must not move any other.
    held_out = np.array([crc32(image.tobytes()) % VALIDATION == 0 for image in images], dtype=bool)
    chosen = {"train": ~held_out, "validation": held_out, "test": np.ones_like(held_out)}[split]
    inputs = torch.from_numpy(images[chosen]).float().unsqueeze(1) / 255
    return TensorDataset(inputs, torch.from_numpy(labels[chosen]).long())
