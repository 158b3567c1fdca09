"""Segment scans with MONAI, by FedAvg without noise: train on crops, and score whole scans of any size.

    run = rehearse(scans, held_out)

MONAI 1.6 cannot be imported with PyTorch 2.16, so install `torch==2.15.0` with it.
"""

from typing import Any

import torch
from monai.data import Dataset, list_data_collate
from monai.inferers import sliding_window_inference
from monai.losses import DiceCELoss
from monai.metrics import compute_dice
from monai.networks.nets import UNet
from monai.transforms import RandCropByPosNegLabeld
from torch import nn

import fedbucket

Scan = dict[str, torch.Tensor]  # an "image" and a "label", each of shape (1, depth, height, width)
CROP = (16, 16, 16)


class Segmenter(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.net = UNet(3, 1, 1, channels=(8, 16), strides=(2,))

    def forward(self, images: torch.Tensor) -> Any:
        if self.training:
            return self.net(images)
        return sliding_window_inference(images, CROP, 4, self.net)


def collate(examples: list[Any]) -> tuple[torch.Tensor, torch.Tensor]:
    """Join the examples' crops. If a patient has several scans, put the crops of all of them into one example."""
    batch = list_data_collate(examples)
    return batch["image"], batch["label"]


def dice(output: torch.Tensor, masks: torch.Tensor) -> dict[str, float]:
    return {"dice": compute_dice(output > 0, masks).nanmean().item()}


def rehearse(scans: list[Scan], held_out: list[Scan], *, rounds: int = 20, baselines: bool = True) -> fedbucket.Run:
    """Train at two sites, on two random crops per scan and epoch."""
    crops = Dataset(scans, RandCropByPosNegLabeld(["image", "label"], "label", CROP, num_samples=2))
    return fedbucket.simulate(
        Segmenter(),
        crops,
        DiceCELoss(sigmoid=True),
        sites=2,
        test=Dataset(held_out),
        collate=collate,
        metrics=dice,
        epsilon=None,
        local_epochs=1,
        rounds=rounds,
        baselines=baselines,
    )
