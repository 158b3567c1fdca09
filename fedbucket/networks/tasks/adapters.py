"""Find low-rank adapters among a model's trained tensors, by their shapes and values. Names are not used.

An adapter of rank r adds B·A to a layer with n inputs and m outputs. Its two *factors* are thin matrices, r × n and
m × r, or their transposes. In a new adapter, one of them is zero.
"""

import math
from collections import defaultdict
from typing import Any

from numpy.typing import NDArray

from fedbucket.networks.tasks.pretrained import Weights

_MIN_TRAINED_RATIO = 8  # of a factor's long side to the rank, if no factor is zero. Ordinary layers are less thin.


def find_adapter_widths(trained: Weights) -> dict[str, int]:
    """Return n for each factor that reads its layer's inputs, and 0 for each other factor."""
    by_rank: defaultdict[int, dict[str, NDArray[Any]]] = defaultdict(dict)
    for name, array in trained.items():
        if array.ndim > 1 and len(set(_measure_sides(array))) == 2:
            by_rank[min(_measure_sides(array))][name] = array

    widths: dict[str, int] = {}
    for rank, matrices in by_rank.items():
        if _are_new_factors(matrices):
            readers = [name for name, array in matrices.items() if array.any()]
        elif _are_trained_factors(matrices, rank, trained):
            readers = [name for name, array in matrices.items() if len(array) == rank]  # in PyTorch's layout
        else:
            continue
        widths |= dict.fromkeys(matrices, 0)
        widths |= {name: max(_measure_sides(matrices[name])) for name in readers}
    return widths


def _measure_sides(array: NDArray[Any]) -> tuple[int, int]:
    """Return the rows and columns of a matrix, or of a convolution's kernel."""
    return len(array), math.prod(array.shape[1:])


def _are_new_factors(matrices: Weights) -> bool:
    are_zero = {not array.any() for array in matrices.values()}
    return are_zero == {True, False}


def _are_trained_factors(matrices: Weights, rank: int, trained: Weights) -> bool:
    """Return whether very thin matrices without a bias lead both into the rank and out of it."""
    leads_into_rank = set()
    for name, array in matrices.items():
        has_bias = name.endswith("weight") and name.removesuffix("weight") + "bias" in trained
        if not has_bias and max(_measure_sides(array)) >= _MIN_TRAINED_RATIO * rank:
            leads_into_rank.add(len(array) == rank)
    return leads_into_rank == {True, False}
