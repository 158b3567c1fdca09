"""Import MONAI 1.6, which decorates classes of an unused network with a function that PyTorch 2.16 has removed."""

from importlib import import_module
from unittest.mock import patch

import torch


def import_monai():
    with patch.object(torch.jit, "interface", lambda decorated: decorated, create=True):
        return import_module("monai")
