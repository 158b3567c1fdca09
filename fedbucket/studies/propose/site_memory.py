"""Forecast a site's peak memory in a round, for the coordinator who starts a study and the sites that review it.

`benchmarks.training.site_memory` measures these constants.
"""

from fedbucket.protocol.notices import Code, Notice
from fedbucket.protocol.settings import DpSgdPrivacy, FederationSettings
from fedbucket.protocol.weights.layout import Layout
from fedbucket.wording import SPACE

_GIB = 2**30
_FUNCTION_GIB = 4  # the default of a client's function, and the most that Azure offers
_LIBRARY_BYTES = 0.4 * _GIB  # Python, PyTorch and a cloud's SDK
_BYTES_PER_WEIGHT = 30
_DP_SGD_BYTES_PER_WEIGHT = 37
_OWN_MODULE_BYTES_PER_WEIGHT = 4  # a script keeps its own model beside the one that is trained
_AZURE_BYTES_PER_WEIGHT = 4  # for a checkpoint in a temporary file, which counts as memory
_NOT_COUNTED = "Activations, data and any frozen weights come on top."
_SCRIPT_REMEDY = "Each site must run its script on a machine with that much."
_REMEDY = (
    "A site that needs more can raise `memory_gib` in Google Cloud, or train in a job (`fedbucket join --job IMAGE`)."
)


def forecast_site_memory(settings: FederationSettings, model: Layout) -> float:
    """Return a site's peak bytes in a round, without its data, activations and frozen weights."""
    bytes_per_weight = _DP_SGD_BYTES_PER_WEIGHT if isinstance(settings.privacy, DpSgdPrivacy) else _BYTES_PER_WEIGHT
    if settings.is_external:
        bytes_per_weight += _OWN_MODULE_BYTES_PER_WEIGHT
    return _LIBRARY_BYTES + bytes_per_weight * _count_weights(model)


def _count_weights(model: Layout) -> int:
    """Count float32 weights, for which the constants hold. A float64 one takes at most twice as much."""
    return sum(tensor.count * (2 if tensor.dtype == "F64" else 1) for tensor in model.floating)


def note_site_memory(settings: FederationSettings, model: Layout | None) -> list[Notice]:
    """Return a site's memory if it exceeds half of a default function's: as a note, or above all of it as a warning."""
    if model is None or settings.uses_sums:
        return []
    gib = forecast_site_memory(settings, model) / _GIB
    if gib <= _FUNCTION_GIB / 2:
        return []
    needed = f"Each site needs about {gib:.1f}{SPACE}GiB of memory"
    if settings.is_external:  # a script never runs in a function
        code: Code = "in-memory" if gib > _FUNCTION_GIB else "large-memory"
        return [Notice(code, f"{needed}.", _NOT_COUNTED, _SCRIPT_REMEDY)]

    gib_in_azure = gib + _AZURE_BYTES_PER_WEIGHT * _count_weights(model) / _GIB
    needed += f", or {gib_in_azure:.1f}{SPACE}GiB in Azure"
    available = f"{_FUNCTION_GIB}{SPACE}GiB"
    if gib_in_azure > _FUNCTION_GIB:
        sentence = f"{needed}, but a default cloud function has only {available}."
        return [Notice("in-memory", sentence, _NOT_COUNTED, _REMEDY)]
    return [Notice("large-memory", f"{needed}, and a default cloud function has {available}.", _NOT_COUNTED, _REMEDY)]
