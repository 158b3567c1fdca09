"""The digest by which ranks and checkpoints compare their rows."""

import io

import torch
from PIL import Image
from torch import nn

from fedbucket.networks.pytorch.privacy.private_examples import private_rows
from fedbucket.networks.pytorch.privacy.row_digest import digest_rows
from fedbucket.networks.pytorch.user_task.task import task_of

TASK = task_of({"model": nn.Identity, "data": lambda *_: None}, "")


class Scans(torch.utils.data.Dataset):
    """Three equal rows, one of which is a broken image. Pillow's error names the address of the buffer."""

    def __init__(self, broken):
        self.broken = broken
        self.buffer = io.BytesIO(b"not an image")

    def __len__(self):
        return 3

    def __getitem__(self, index):
        if index == self.broken:
            Image.open(self.buffer)
        return torch.ones(2), 0


def digest_of(dataset):
    return digest_rows(*private_rows(TASK, dataset, "cpu", None))


def test_an_errors_text_does_not_change_the_digest():
    on_rank_0, on_rank_1 = Scans(broken=1), Scans(broken=1)
    assert digest_of(on_rank_0) == digest_of(on_rank_1)


def test_the_position_of_a_broken_example_changes_the_digest():
    assert len({digest_of(Scans(broken)) for broken in (1, 2, None)}) == 3
