"""The weight file of a torch module."""

from collections.abc import Mapping

from torch.nn import Module

from fedbucket.networks.pytorch.model_weights.weights import arrays_of
from fedbucket.protocol.weights import layout


def module_file(module: Module, metadata: Mapping[str, str]) -> bytes:
    """Return all parameters and buffers as a file."""
    return layout.dump(arrays_of(module.state_dict()), metadata)
