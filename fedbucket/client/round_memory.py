"""Forecast a site's peak memory in a round. `benchmarks.training.site_memory` measures these constants."""

from fedbucket.protocol.settings import DpSgdPrivacy, FederationSettings
from fedbucket.protocol.weights.layout import Layout

_LIBRARY_BYTES = 0.4 * 2**30  # Python, PyTorch and a cloud's SDK
_BYTES_PER_WEIGHT = 30
_DP_SGD_BYTES_PER_WEIGHT = 37
_OWN_MODULE_BYTES_PER_WEIGHT = 4  # a script keeps its own model beside the one that is trained


def forecast_site_memory(settings: FederationSettings, model: Layout) -> float:
    """Return a site's peak bytes in a round, without its data, activations and frozen weights."""
    bytes_per_weight = _DP_SGD_BYTES_PER_WEIGHT if isinstance(settings.privacy, DpSgdPrivacy) else _BYTES_PER_WEIGHT
    if settings.is_external:
        bytes_per_weight += _OWN_MODULE_BYTES_PER_WEIGHT
    return _LIBRARY_BYTES + bytes_per_weight * count_weights(model)


def count_weights(model: Layout) -> int:
    """Count float32 weights, for which the constants hold. A float64 one takes at most twice as much."""
    return sum(tensor.count * (2 if tensor.dtype == "F64" else 1) for tensor in model.floating)
