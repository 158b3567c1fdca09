"""Make synthetic rows with the shapes and dtypes of a real row, to try a model without using private values."""

from collections.abc import Iterator

import torch
from torch import Tensor

from fedbucket.networks.pytorch.data.object_graph import replace_tensors
from fedbucket.networks.pytorch.per_example.general_path import Row

# The arguments (low, high, integer) of `make_synthetic_row`. Integer tensors are tried with both 0 and 1: a length or a
# mask must be 1 to select anything, but 0 is the only valid index into a table with one entry.
_ROW_VARIANTS = (
    (0, 0, 0),  # zeros
    (0, 0, 1),
    (-1, 0, 0),  # negative floats
    (-1, 0, 1),
    (0.1, 0.9, 0),  # ordinary floats
    (0.1, 0.9, 1),
    (-100, 1000, 1),  # large floats
)


def make_synthetic_row(like: Row, low: float = 0.1, high: float = 0.9, integer: int = 1) -> Row:
    """Return a row whose floats lie between `low` and `high`, and whose other tensors are filled with `integer`."""
    generator = torch.Generator().manual_seed(0)

    def fill(tensor: Tensor) -> Tensor:
        if tensor.layout != torch.strided:  # such as a sparse tensor
            return torch.zeros_like(tensor)
        if not tensor.is_floating_point():
            return tensor.new_full(tensor.shape, integer)
        return (low + (high - low) * torch.rand(tensor.shape, generator=generator)).to(tensor)

    row: Row = replace_tensors(fill, like)
    return row


def vary_synthetic_rows(like: Row) -> Iterator[Row]:
    """Yield rows of zeros, and of negative, ordinary and large values. A task need not accept all of them."""
    return (make_synthetic_row(like, low, high, integer) for low, high, integer in _ROW_VARIANTS)
