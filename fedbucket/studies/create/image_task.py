"""Image classification with a small residual network. It uses group norm, because batch norm mixes the examples.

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
HIDDEN = (".", "__MACOSX", "$RECYCLE.BIN", "System Volume Information", "@eaDir", "lost+found")  # never data
SIZE = 28  # images are converted to greyscale, with SIZE × SIZE pixels
VALIDATION = 5  # one image in 5 is held out


class Block(nn.Module):
    """A residual block of two convolutions, which halves the height and the width."""

    def __init__(self, in_channels: int, channels: int) -> None:
        super().__init__()
        self.body = nn.Sequential(
            nn.Conv2d(in_channels, channels, 3, stride=2, padding=1, bias=False),
            nn.GroupNorm(8, channels),
            nn.ReLU(),
            nn.Conv2d(channels, channels, 3, padding=1, bias=False),
            nn.GroupNorm(8, channels),
        )
        self.shortcut = nn.Conv2d(in_channels, channels, 1, stride=2, bias=False)

    def forward(self, images: Tensor) -> Tensor:
        return (self.body(images) + self.shortcut(images)).relu()


def model() -> nn.Module:
    blocks = [Block(1, 16), Block(16, 32), Block(32, 64)]
    return nn.Sequential(*blocks, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, len(LABELS)))


def read_image(file: Path) -> np.ndarray:
    """Return an image's grey values, from 0 to 255."""
    from PIL import Image, ImageOps  # pip install pillow

    with Image.open(file) as image:
        upright = ImageOps.exif_transpose(image)
        pixels = np.asarray(upright.convert("F").resize((SIZE, SIZE)))
    if upright.mode.startswith("I"):
        return pixels / 257  # from 16 bits to 8
    return pixels


def read_folder(folder: Path) -> tuple[np.ndarray, np.ndarray]:
    """Return the images and labels of a folder that has a subfolder per class, named as in LABELS.

    Classes are numbered by LABELS. Numbering the folders, as torchvision's ImageFolder does, would give them other
    numbers at a site that lacks a class.
    """
    images = []
    labels = []
    for subfolder in sorted(folder.iterdir()):
        if not subfolder.is_dir() or subfolder.name.startswith(HIDDEN):
            continue
        if subfolder.name not in LABELS:
            raise ValueError(f"{subfolder} is not one of the classes {LABELS}: rename it, or add it to LABELS")
        for file in sorted(subfolder.rglob("*")):
            # Hidden folders, such as .ipynb_checkpoints, hold copies. A copy would make its image count twice.
            is_hidden = any(part.startswith(HIDDEN) for part in file.relative_to(subfolder).parts)
            if not is_hidden and file.suffix.lower() in (".png", ".jpg", ".jpeg"):
                images.append(read_image(file))
                labels.append(LABELS.index(subfolder.name))
    pixels = np.array(images).clip(0, 255).round().astype(np.uint8)
    return pixels.reshape(-1, SIZE, SIZE), np.array(labels)


def data(source: str, split: str) -> Dataset[tuple[Tensor, ...]] | None:
    """Return a split (train, validation or test) of `source`.

    It is a folder with a subfolder per class, or a NumPy archive of images (n, 28, 28) and labels (n,).
    """
    if Path(source).is_dir():
        images, labels = read_folder(Path(source))
    else:
        with np.load(Path(source)) as arrays:
            images = arrays["images"]
            labels = arrays["labels"]
    # Split by a hash of each image. For privacy, adding an image must not move another one to a different split.
    hashes = (crc32(image.tobytes()) for image in images)
    held_out = np.array([image_hash % VALIDATION == 0 for image_hash in hashes], dtype=bool)
    in_split = {"train": ~held_out, "validation": held_out, "test": np.ones_like(held_out)}[split]
    inputs = torch.from_numpy(images[in_split]).float()
    inputs = inputs.unsqueeze(1) / 255  # add the channel axis, and scale 8-bit pixels to [0, 1]
    return TensorDataset(inputs, torch.from_numpy(labels[in_split]).long())
