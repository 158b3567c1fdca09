"""Find a model's untrained tensors and its tied weights, from their names and the settings.

An *untrained* tensor gets no gradient. A *tied* weight is one array with several names.

These roles decide which tensors get privacy noise. When each site adds only a share of that noise, all sites must add
it to the same tensors. So these rules are part of the protocol, and must not change for a started study.
"""

import re
from collections.abc import Collection, Mapping
from fnmatch import fnmatchcase
from typing import Any

from numpy.typing import NDArray

from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.public import parse_buffers
from fedbucket.protocol.scales import StandardizeTensors, list_scaling_layers
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.weights.layout import Layout
from fedbucket.wording import join_first_few

# The running statistics of PyTorch, Keras and Haiku, and Flax's collection of them. TensorFlow appends ":0" to a name.
_STATISTIC = re.compile(
    r"""
    (running_(mean|var) | moving_(mean|variance)) (:0)? $  # at the end: "norm.running_mean", "norm/moving_variance:0"
    | (^|[./]) (batch_stats | (mean|var)_ema) [./]         # as a parent: "batch_stats/norm/mean", "var_ema/average"
    """,
    re.VERBOSE,
)
# Flax and Keras's Normalization call their statistics just "mean" and "var" or "variance". A trained weight may have
# such a name too, so only a mean and a variance side by side count as statistics.
_PLAIN_VARIANCE = re.compile(  # such as "norm/var", "norm/variance:0" or "norm.var.value"
    r"(?P<separator>^|[./])"
    r"(?:var|variance)"
    r"(?P<suffix>:0|[./]value)?$"
)
# Among the statistics, this matches the variances, such as "running_var", "moving_variance:0" or "var_ema/average".
_VARIANCE = re.compile(
    r"""
    (^|[./_])                               # the start of a word
    (var|variance)
    (:0 | [./]value | _ema[./]average)? $   # a suffix that the framework may add
    """,
    re.VERBOSE,
)


def list_statistics(names: Collection[str]) -> set[str]:
    """Return the names of running statistics, such as those of batch normalisation."""
    statistics = {name for name in names if _STATISTIC.search(name)}
    for name in names:
        # "norm/var" gives "norm/mean". Other names stay the same.
        mean_name = _PLAIN_VARIANCE.sub(r"\g<separator>mean\g<suffix>", name)
        is_variance = mean_name != name
        if is_variance and mean_name in names:
            statistics |= {name, mean_name}
    for layer in list_scaling_layers(names):
        statistics.update(StandardizeTensors.of(layer))
    return statistics


def list_variances(names: Collection[str]) -> list[str]:
    """Return the names of running variances, sorted."""
    return sorted(name for name in list_statistics(names) if _VARIANCE.search(name))


def list_declared_untrained(settings: FederationSettings, names: Collection[str]) -> set[str]:
    """Return the names that `train.untrained` matches; raises SettingsError for a pattern that matches none."""
    untrained = set()
    for pattern in settings.train.untrained:
        if pattern in names:  # an exact name, even if it has wildcard characters such as brackets
            matches = {pattern}
        else:
            matches = {name for name in names if fnmatchcase(name, pattern)}
        if not matches:
            tensor_names = join_first_few([repr(name) for name in sorted(names)], most=6)
            raise SettingsError(settings.name, [f"train.untrained: {pattern!r} matches no tensor of {tensor_names}"])
        untrained |= matches
    return untrained


def list_untrained(settings: FederationSettings, names: Collection[str]) -> set[str]:
    """Return the running statistics among `names`, and the tensors that the settings declare as untrained."""
    return list_statistics(names) | list_declared_untrained(settings, names)


def map_tied_names(settings: FederationSettings, weights: Mapping[str, NDArray[Any]]) -> dict[str, str]:
    """Map each alias of a tied weight to the first name of its group in `train.tied`.

    Raises:
        SettingsError: a group does not name floating-point tensors of one shape.
    """
    first_names = {}
    for group in settings.train.tied:
        present = [weights[name] for name in group if name in weights]
        floating = [array for array in present if array.dtype.kind == "f"]
        shapes = {array.shape for array in floating}
        if len(floating) < len(group) or len(shapes) > 1:
            problem = f"train.tied: expected floating-point tensors of the model with one shape, got {list(group)}"
            raise SettingsError(settings.name, [problem])
        first_name, *further_names = group
        for name in further_names:
            first_names[name] = first_name
    return first_names


def group_tied_names(first_names: Mapping[str, str]) -> list[list[str]]:
    """Convert a map from aliases to first names into `train.tied`. For example, {"b": "a"} gives [["a", "b"]]."""
    groups: dict[str, list[str]] = {}
    for name, first_name in first_names.items():
        groups.setdefault(first_name, [first_name]).append(name)
    return sorted(sorted(group) for group in groups.values())


def find_shared_memory(weights: Mapping[str, NDArray[Any]]) -> dict[str, str]:
    """Find floating-point arrays that occur under several names, and map each alias to the array's first name."""
    names_by_memory: dict[object, str] = {}
    first_names = {}
    for name, array in weights.items():
        if array.dtype.kind == "f" and array.size:
            address = array.ctypes.data
            memory = (address, array.shape, array.strides)
            first_name = names_by_memory.setdefault(memory, name)
            if first_name != name:
                first_names[name] = first_name
    return first_names


def list_trained(settings: FederationSettings, weights: Mapping[str, NDArray[Any]]) -> list[str]:
    """Return the sorted names of the tensors that gradients train. A tied weight has only its first name."""
    floating = {name for name, array in weights.items() if array.dtype.kind == "f"}
    untrained = list_untrained(settings, weights)
    aliases = map_tied_names(settings, weights).keys()
    return sorted(floating - untrained - aliases)


def count_noised_weights(settings: FederationSettings, model: Layout) -> int:
    """Return the number of weights that a forecast of the noise counts: those without buffers and aliases."""
    if settings.takes_finished_weights:  # a script's finished weights are noised as a whole
        return sum(tensor.count for tensor in model.floating)
    skipped = list_untrained(settings, model.tensors) | parse_buffers(model.metadata, settings.name)
    for _, *aliases in settings.train.tied:
        skipped.update(aliases)
    return max(1, sum(tensor.count for tensor in model.floating if tensor.name not in skipped))
