"""State a site's peak memory in a round, for the coordinator who starts a study and the sites that review it."""

from fedbucket.client.round_memory import count_weights, forecast_site_memory
from fedbucket.protocol.notices import Code, Notice
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.weights.layout import Layout
from fedbucket.wording import SPACE

_GIB = 2**30
_FUNCTION_GIB = 4  # the default of a client's function, and the most that Azure offers
_AZURE_BYTES_PER_WEIGHT = 4  # for a checkpoint in a temporary file, which counts as memory
_DOWNLOAD_BYTES_PER_WEIGHT = 4  # in Google Cloud, a function's files count as memory
_NOT_COUNTED = "Activations, data and any frozen weights come on top."
_SCRIPT_REMEDY = "Each site must run its script on a machine with that much."
_REMEDY = (
    "A site that needs more can raise `memory_gib` in Google Cloud, or train in a job (`fedbucket join --job IMAGE`)."
)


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

    gib_in_azure = gib + _AZURE_BYTES_PER_WEIGHT * count_weights(model) / _GIB
    needed += f", or {gib_in_azure:.1f}{SPACE}GiB in Azure"
    available = f"{_FUNCTION_GIB}{SPACE}GiB"
    gib_with_download = gib + _DOWNLOAD_BYTES_PER_WEIGHT * count_weights(model) / _GIB
    detail = (
        f"If the task downloads its weights, a function in Google Cloud needs {gib_with_download:.1f}{SPACE}GiB, and "
        f"one in Azure has no room for them beside its libraries. {_NOT_COUNTED}"
    )
    if max(gib_in_azure, gib_with_download) > _FUNCTION_GIB:
        return [Notice("in-memory", f"{needed}, but a default cloud function has only {available}.", detail, _REMEDY)]
    return [Notice("large-memory", f"{needed}, and a default cloud function has {available}.", detail, _REMEDY)]
