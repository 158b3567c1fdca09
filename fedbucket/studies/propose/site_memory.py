"""Forecast a site's peak memory in a round, for the coordinator who starts a study and the sites that review it.

`benchmarks.training.site_memory` measures these constants.
"""

from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import DpSgdPrivacy, FederationSettings
from fedbucket.protocol.weights.layout import Layout
from fedbucket.wording import SPACE

_GIB = 2**30
_FUNCTION_GIB = 4  # the default of a client's function, and the most that Azure offers
_LIBRARY_BYTES = 0.4 * _GIB  # Python, PyTorch and a cloud's SDK
_BYTES_PER_WEIGHT = 30
_DP_SGD_BYTES_PER_WEIGHT = 37
_OWN_MODULE_BYTES_PER_WEIGHT = 4  # a script keeps its own model beside the one that is trained
_REMEDY = (
    "A site that needs more can raise `memory_gib` in Google Cloud, or train in a job (`fedbucket join --job IMAGE`)."
)


def forecast_site_memory(settings: FederationSettings, model: Layout) -> float:
    """Return a site's peak bytes in a round, without its data, activations and frozen weights."""
    bytes_per_weight = _DP_SGD_BYTES_PER_WEIGHT if isinstance(settings.privacy, DpSgdPrivacy) else _BYTES_PER_WEIGHT
    if settings.is_external:
        bytes_per_weight += _OWN_MODULE_BYTES_PER_WEIGHT
    # The constants are for float32 weights. A float64 one takes at most twice as much.
    weights = sum(tensor.count * (2 if tensor.dtype == "F64" else 1) for tensor in model.floating)
    return _LIBRARY_BYTES + bytes_per_weight * weights


def note_site_memory(settings: FederationSettings, model: Layout | None) -> list[Notice]:
    """Return a site's memory if it exceeds half of a default function's: as a note, or above all of it as a warning."""
    if model is None or settings.uses_sums:
        return []
    gib = forecast_site_memory(settings, model) / _GIB
    if gib <= _FUNCTION_GIB / 2:
        return []
    needed = f"Each site needs about {gib:.1f}{SPACE}GiB of memory"
    available = f"{_FUNCTION_GIB}{SPACE}GiB"
    detail = "Activations, data and any frozen weights come on top."
    if gib > _FUNCTION_GIB:
        return [Notice("in-memory", f"{needed}, but a default cloud function has only {available}.", detail, _REMEDY)]
    return [Notice("large-memory", f"{needed}, and a default cloud function has {available}.", detail, _REMEDY)]
