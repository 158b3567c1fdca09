"""Tell pretrained tensors from freshly initialised ones, by the setting `strategy.pretrained` or by their values.

An m × n matrix of independent entries with the deviation σ has a largest singular value close to σ(√m + √n), its
*edge*. Training raises that value. Some trained matrices do not show it, so one clearly trained matrix makes the whole
model pretrained, except for the layers that pass every test of a fresh initialisation. Without such a
matrix, a layer is pretrained only if no usual initialisation explains it.
"""

import math
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.networks.tasks.kernel_sizes import has_initial_size, is_kernel
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import FedAdaptive, FederationSettings
from fedbucket.protocol.settings.self_tuning import DEFAULT_RATE
from fedbucket.protocol.settings.strategy import Pretrained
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
# Relative to PyTorch's default initialisation:
_MOVED_BIAS = (1e-3, 0.3)  # the range of a briefly trained bias that started at 0
_MAX_BIAS_DRIFT = 2
_MAX_SIZE_DRIFT = 1.3
_MAX_DRIFTING_INPUTS = 256  # with more, the libraries' fixed sizes come near it
_MIN_VALUES = 8
_INITIAL_STATISTICS = {"running_mean": 0, "running_var": 1}
_STATISTICS_TOLERANCE = 1e-4
_NORMAL_SIZES = (1.0, 0.88)  # of `normal_` and `trunc_normal_` without arguments
LARGE_TABLE_SIZE = 0.5  # PyTorch's embeddings start with a root mean square of 1


def find_pretrained(
    weights: Weights,
    choice: Pretrained = None,
    *,
    frozen: Collection[str] = (),
    is_wary: bool = False,
) -> list[str]:
    """Return the sorted names of the pretrained tensors. Nothing else decides that.

    Args:
        choice: the user's `strategy.pretrained`, which overrules the guess unless it is None or empty.
        frozen: the tensors that are never trained. They are pretrained unless they are just as they were initialised.
        is_wary: whether a model of one layer, whose few coefficients cannot show a fit, counts if it may have one.
    """
    if isinstance(choice, bool):
        return sorted(weights) if choice else []
    if choice:
        return sorted(name for name in weights if any(_matches(name, pattern) for pattern in choice))
    if is_wary and _may_be_fitted_alone(weights):
        return sorted(weights)
    pretrained = []
    layers: defaultdict[str, dict[str, NDArray[Any]]] = defaultdict(dict)
    for name, array in weights.items():
        layer, _, role = name.replace("/", ".").rpartition(".")
        if role not in _INITIAL_STATISTICS and array.size:
            layers[layer][name] = array
        elif array.size and np.abs(array - _INITIAL_STATISTICS[role]).max() >= _STATISTICS_TOLERANCE:
            pretrained.append(name)
    shows_training = _shows_training(weights)
    for tensors in layers.values():
        if _is_pretrained_by_itself(tensors, frozen, shows_training):
            pretrained += tensors
        elif shows_training and not set(tensors).issubset(frozen):
            pretrained += _list_trained_in_layer(tensors)
    return sorted(pretrained)


def _may_be_fitted_alone(weights: Weights) -> bool:
    by_role = {name.rpartition(".")[2]: array for name, array in weights.items()}
    if len(weights) != 2 or by_role.keys() != {"weight", "bias"} or by_role["weight"].ndim < 2:
        return False
    weight = by_role["weight"]
    bias = by_role["bias"]
    is_constant = not bias.any() or (bias.size > 1 and bias.min() == bias.max())
    return not is_constant and bool(max(np.abs(weight).max(), np.abs(bias).max()) > _ROUNDING * weight[0].size ** -0.5)


def require_known_names(settings: FederationSettings, names: Collection[str]) -> None:
    """Raise SettingsError if a name in `strategy.pretrained` matches none of a model's tensors."""
    choice = settings.strategy.pretrained
    for pattern in choice if isinstance(choice, tuple) else ():
        if not any(_matches(name, pattern) for name in names):
            known = join_first_few([repr(name) for name in sorted(names)], most=6)
            problem = f"strategy.pretrained: expected tensors or layers of the model ({known}), got {pattern!r}"
            raise SettingsError(settings.name, [f"{problem}: correct it, or remove the setting"])


def _matches(name: str, pattern: str) -> bool:
    return name == pattern or name.startswith((f"{pattern}.", f"{pattern}/")) or fnmatchcase(name, pattern)


def _is_pretrained_by_itself(tensors: Weights, frozen: Collection[str], shows_training: bool) -> bool:
    by_role = {name.rpartition(".")[2]: array for name, array in tensors.items()}
    weight = by_role.get("weight")
    bias = by_role.get("bias")
    if set(tensors).issubset(frozen):
        return not _is_untouched(weight, bias)
    if weight is None:
        return False
    if bias is None:
        return _is_unusual_table(weight)
    return not shows_training and _has_left_start(weight, bias)


def _is_untouched(weight: NDArray[Any] | None, bias: NDArray[Any] | None) -> bool:
    """Return whether a layer is as an initialisation left it. A short training changes a bias of 0 most clearly."""
    if weight is None or weight.ndim < 2:
        return all(vector is None or vector.min() == vector.max() for vector in (weight, bias))
    if not _looks_random(_sample_matrix(weight)):
        return False
    if bias is None or not bias.any():
        return True
    bound = weight[0].size ** -0.5  # PyTorch draws both uniformly within it
    is_within_bound = max(np.abs(weight).max(), np.abs(bias).max()) <= _ROUNDING * bound
    return bool(is_within_bound and np.abs(weight).max() > _FILLED_SHARE * bound)


def _has_left_start(weight: NDArray[Any], bias: NDArray[Any]) -> bool:
    """Detect training in a layer that shows no pattern. PyTorch draws within ±1/√inputs, or fills with a constant."""
    if weight.ndim < 2:  # a normalisation
        return not _is_filled(weight) and not _is_filled(bias)
    bound = _ROUNDING * weight[0].size ** -0.5
    if not bias.any() or (bias.size > 1 and bias.min() == bias.max()):
        return False
    is_small = weight.size < _MIN_SHAPED_SIZE  # training would show in more values
    largest_bias = np.abs(bias).max() / bound if bias.size > 1 else 1.0  # a single one may be set to the log odds
    if np.abs(weight).max() <= bound:
        return bool(is_small and 1 < largest_bias < _MAX_BIAS_DRIFT)  # larger ones may be the classes' log odds
    if bias.size >= _MIN_VALUES and _MOVED_BIAS[0] < largest_bias < _MOVED_BIAS[1]:
        return True
    is_narrowing = len(weight) <= weight[0].size < _MAX_DRIFTING_INPUTS  # other schemes are then clearly larger
    mean_square = np.square(weight, dtype=np.float64).mean()
    has_drifted = is_narrowing and 3 * mean_square < (_MAX_SIZE_DRIFT * bound) ** 2
    has_grown = mean_square > 2 * bound**2 and not has_initial_size(weight)  # beyond He's scheme
    return bool(is_small and (largest_bias > 1 or has_drifted or has_grown))


def _is_unusual_table(weight: NDArray[Any]) -> bool:
    """Return whether an embedding has large values that no usual initialisation draws."""
    if weight.ndim != 2 or len(weight) < _MIN_VALUES or np.square(weight).mean() <= LARGE_TABLE_SIZE**2:
        return False
    table = weight[weight.any(axis=1)].astype(np.float64)  # without its padding
    sample = _sample_matrix(table)
    is_uniform = np.square(np.square(sample)).mean() < _UNIFORM_KURTOSIS
    tolerance = _DEVIATIONS * math.sqrt(2 / table.size)
    has_unit_size = any(abs(np.square(table).mean() / size**2 - 1) < tolerance for size in _NORMAL_SIZES)
    is_narrow = table.shape[1] < _MIN_VALUES and table.size < _MIN_SHAPED_SIZE  # such as a first layer without a bias
    return not (_looks_random(sample) and (is_uniform or has_unit_size or (is_narrow and has_initial_size(table))))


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
    pretrained = find_pretrained(trained, strategy.pretrained)
    if not pretrained:
        return []
    rate = choose_pretrained_rate([trained[name] for name in pretrained])
    sentence = f"The model looks pretrained, and a learning rate of {DEFAULT_RATE} can erase what it has learned."
    return [Notice("unchecked-weights", sentence, remedy=f"Set strategy.learning_rate to about {rate:.1g}.")]


def _list_trained_in_layer(tensors: Weights) -> list[str]:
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
    trained = [name for name, matrix in matrices.items() if not _looks_fresh(matrix)]
    return [*trained, *vectors] if trained else []


def _looks_fresh(matrix: NDArray[Any]) -> bool:
    if is_kernel(matrix) and not has_initial_size(matrix):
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
