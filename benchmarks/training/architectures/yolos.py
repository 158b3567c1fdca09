"""Object detection with Hungarian matching, as in DETR."""

import torch
from _rows import label, noisy_wave, rows
from transformers import YolosConfig, YolosForObjectDetection


def example():
    """Return an image with one to three boxes. A box is (centre x, centre y, width, height), relative to the image."""
    num_boxes = int(torch.randint(1, 4, ()))
    return noisy_wave(3, 32, 32), {"class_labels": label(num_boxes), "boxes": 0.2 + 0.2 * torch.rand(num_boxes, 4)}


def model():
    return YolosForObjectDetection(
        YolosConfig(
            hidden_size=16,
            num_hidden_layers=2,
            num_attention_heads=2,
            intermediate_size=32,
            image_size=[32, 32],
            patch_size=8,
            num_detection_tokens=5,
        )
    )


def data(source, split):
    return rows(source, split, example)


def collate(examples):
    images, labels = zip(*examples, strict=True)
    return {"pixel_values": torch.stack(images), "labels": list(labels)}


def metrics(output, target):
    return {"loss": output["loss"].item()}
