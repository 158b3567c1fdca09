"""Tell pretrained tensors from freshly initialised ones, by their values alone.

An m × n matrix of independent entries with the deviation σ has a largest singular value close to σ(√m + √n), its
*edge*. Training raises that value. Some trained matrices do not show it, so one clearly trained matrix makes the whole
model pretrained, except for the layers that pass every test of a fresh initialisation.
"""

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.networks.tasks.kernel_sizes import has_initial_size, is_kernel
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import FedAdaptive, FederationSettings
from fedbucket.protocol.settings.self_tuning import DEFAULT_RATE
from fedbucket.protocol.tuning_record import read_tensor_rates
from fedbucket.wording import join_first_few

Weights = Mapping[str, NDArray[Any]]

_TRAINED_RATIO = 1.2  # of the largest singular value to the edge
_MIN_SIDE = 16  # smaller matrices reach that ratio by chance
_MAX_SAMPLE = (512, 2048)  # rows and columns that are examined
_DEVIATIONS = 5  # by which a fresh matrix's statistics may exceed their expected values
_KURTOSIS_DEVIATIONS = 10  # the kurtosis of a small sample has a long tail
_UNIFORM_KURTOSIS = 2.1  # uniform values have 1.8, normal ones 3, and those truncated at 2σ about 2.4
_MIN_SHAPED_SIZE = 2000  # with fewer values, the kurtosis cannot tell these apart
_BLURRED_WIDTH = 1.05  # of all values, relative to the central 99 %; uniform values have 1.01
_RATE_SHARE = 0.01
_FILLED_SHARE = 0.8  # of its bound, which the largest of a few dozen uniform values exceeds
_ROUNDING = 1.004  # the factor by which bfloat16 can round a value up


def find_pretrained(weights: Weights, *, checks_sizes: bool = True) -> list[str]:
    """Return the sorted names of the pretrained tensors among a model's trained weights.

    Args:
        checks_sizes: whether a fresh kernel must also have the size of a usual initialisation.
    """
    if not _shows_training(weights):
        return []
    layers: defaultdict[str, dict[str, NDArray[Any]]] = defaultdict(dict)
    for name, array in weights.items():
        layer, _, _ = name.replace("/", ".").rpartition(".")
        if array.size:
            layers[layer][name] = array
    return sorted(name for layer in layers.values() for name in _list_trained_in_layer(layer, checks_sizes))


def is_untrained_layer(weight: NDArray[Any], bias: NDArray[Any] | None) -> bool:
    """Return whether a layer is as an initialisation left it. A short training changes a bias of 0 most clearly."""
    if not _looks_random(_sample_matrix(weight)):
        return False
    if bias is None or not bias.any():
        return True
    bound = weight[0].size ** -0.5  # PyTorch draws both uniformly within it
    is_within_bound = max(np.abs(weight).max(), np.abs(bias).max()) <= _ROUNDING * bound
    return bool(is_within_bound and np.abs(weight).max() > _FILLED_SHARE * bound)


def choose_pretrained_rate(pretrained: Sequence[NDArray[Any]]) -> float:
    """Return a hundredth of the matrices' typical size, which is the median of their root mean squares."""
    matrices = [array for array in pretrained if array.ndim > 1] or pretrained
    sizes = [math.sqrt(np.square(array, dtype=np.float64).mean()) for array in matrices if array.any()]
    return float(f"{_RATE_SHARE * np.median(sizes or [1.0]):.3g}")


def note_pretrained(pretrained: Sequence[str], trained: Sequence[str]) -> Notice:
    """Return the note on which of the `trained` tensors were taken as pretrained."""
    fresh = [repr(name) for name in sorted(set(trained) - set(pretrained))]
    names = join_first_few([repr(name) for name in pretrained])
    sentence = f"Taken as pretrained: {len(pretrained)} of {len(trained)} tensors ({names})."
    return Notice("proposed-setting", sentence, f"Taken as new: {join_first_few(fresh, most=6)}." if fresh else "")


def list_pretrained_notes(metadata: Mapping[str, str]) -> list[Notice]:
    """Return that note for a global model's metadata, if the study has pretrained tensors."""
    rates = read_tensor_rates(metadata)
    if rates is None or not rates.pretrained:
        return []
    return [note_pretrained(rates.pretrained, list(rates.rates))]


def warn_of_erasing_rate(settings: FederationSettings, trained: Weights) -> list[Notice]:
    """Return a warning if FedAdam would step pretrained weights at the default rate, which suits fresh ones."""
    strategy = settings.strategy
    if not isinstance(strategy, FedAdaptive) or strategy.learning_rate != DEFAULT_RATE:
        return []
    if settings.has_growing_rates and strategy.pretrained != ():
        return []
    pretrained = find_pretrained(trained)
    if not pretrained:
        return []
    rate = choose_pretrained_rate([trained[name] for name in pretrained])
    sentence = f"The model looks pretrained, and a learning rate of {DEFAULT_RATE} can erase what it has learned."
    return [Notice("unchecked-weights", sentence, remedy=f"Set strategy.learning_rate to about {rate:.1g}.")]


def _list_trained_in_layer(tensors: Weights, checks_sizes: bool) -> list[str]:
    """Judge each matrix by itself and by the layer's biases. The vectors follow the matrices."""
    varied = {name: array for name, array in tensors.items() if not _is_filled(array)}
    matrices = {name: array for name, array in varied.items() if array.ndim > 1}
    vectors = [name for name, array in tensors.items() if array.ndim <= 1]
    if not matrices:  # such as a normalisation layer
        return vectors if varied else []

    # PyTorch draws a bias within ±1/√inputs, or like its weights. Other libraries fill it with zeros.
    bias_limit = max(max(matrix[0].size ** -0.5, float(np.abs(matrix).max())) for matrix in matrices.values())
    if any(np.abs(varied[name]).max() > _TRAINED_RATIO * bias_limit for name in vectors if name in varied):
        return [*matrices, *vectors]
    trained = [name for name, matrix in matrices.items() if not _looks_fresh(matrix, checks_sizes)]
    return [*trained, *vectors] if trained else []


def _looks_fresh(matrix: NDArray[Any], checks_sizes: bool) -> bool:
    if checks_sizes and is_kernel(matrix) and not has_initial_size(matrix):
        return False
    return _looks_random(_sample_matrix(matrix))


def _is_filled(array: NDArray[Any]) -> bool:
    """Return whether a tensor has at most two values, as zeros, ones or an identity matrix have."""
    return bool(((array == array.min()) | (array == array.max())).all())


def _shows_training(weights: Weights) -> bool:
    """Detect a trained model: one matrix has a clear sign of training, or two lie significantly above their edges."""
    beyond_chance = 0
    for array in weights.values():
        if array.ndim < 2 or not array.size or _is_filled(array):
            continue
        matrix = _sample_matrix(array)
        if _is_blurred_uniform(matrix):
            return True
        if len(matrix) < _MIN_SIDE:
            continue
        ratio = _measure_edge_ratio(matrix)
        if ratio > _bound_edge_ratio(matrix):
            beyond_chance += 1
            if ratio > _TRAINED_RATIO or beyond_chance > 1:
                return True
    return False


def _is_blurred_uniform(matrix: NDArray[np.float64]) -> bool:
    """Return whether a standardised matrix is nearly uniform but has thin tails, as after a short training."""
    kurtosis = np.square(np.square(matrix)).mean()
    if matrix.size < _MIN_SHAPED_SIZE or kurtosis >= _UNIFORM_KURTOSIS:
        return False
    low, high = np.quantile(matrix, [0.005, 0.995])
    return bool(np.ptp(matrix) > _BLURRED_WIDTH * (high - low))


def _looks_random(matrix: NDArray[np.float64]) -> bool:
    """Return whether a standardised matrix could have been drawn from a uniform or a normal distribution."""
    if _measure_edge_ratio(matrix) > _bound_edge_ratio(matrix):
        return False
    kurtosis = float(np.square(np.square(matrix)).mean())
    if kurtosis < _UNIFORM_KURTOSIS and matrix.size >= _MIN_SHAPED_SIZE:
        # A few steps of training already blur the ends of a uniform distribution.
        return bool(np.abs(matrix).max() < math.sqrt(3) * (1 + _DEVIATIONS / math.sqrt(matrix.size)))
    return kurtosis < 3 + _KURTOSIS_DEVIATIONS * math.sqrt(24 / matrix.size)


def _sample_matrix(array: NDArray[Any]) -> NDArray[np.float64]:
    """Return an evenly spaced part of a tensor as a wide matrix, with the mean 0 and the deviation 1."""
    is_channels_last = array.shape[-1] > array.shape[0]  # as the kernels of Keras and Flax are
    matrix = array.reshape(-1, array.shape[-1]) if is_channels_last else array.reshape(len(array), -1)
    matrix = matrix[matrix.any(axis=1)]  # without an embedding's padding
    if len(matrix) > matrix.shape[1]:
        matrix = matrix.T
    row_stride, column_stride = np.ceil(np.divide(matrix.shape, _MAX_SAMPLE)).astype(int)
    sample: NDArray[np.float64] = matrix[::row_stride, ::column_stride].astype(np.float64)
    sample -= sample.mean()
    return sample / (float(sample.std()) or 1.0)


def _measure_edge_ratio(matrix: NDArray[np.float64]) -> float:
    rows, columns = matrix.shape
    largest_eigenvalue = np.linalg.eigvalsh(matrix @ matrix.T)[-1]
    return math.sqrt(largest_eigenvalue) / (math.sqrt(rows) + math.sqrt(columns))


def _bound_edge_ratio(matrix: NDArray[np.float64]) -> float:
    """Return a ratio that independent entries hardly ever exceed, by the scale of the Tracy-Widom distribution."""
    rows, columns = matrix.shape
    fluctuation = math.cbrt(1 / math.sqrt(rows) + 1 / math.sqrt(columns)) / 2
    return 1 + _DEVIATIONS * fluctuation / (math.sqrt(rows) + math.sqrt(columns))
