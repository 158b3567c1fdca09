"""Keep a model's earlier training in a file beside the model, whose own bytes must keep their published digest."""

from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from fedbucket.files import replacing
from fedbucket.protocol.documents import Document, sha256
from fedbucket.protocol.errors import InvalidDocument
from fedbucket.protocol.privacy.earlier_training import EarlierTraining, read_earlier_training, state_model_privacy
from fedbucket.protocol.privacy.statement import privacy_statement
from fedbucket.protocol.settings import FederationSettings, Sha256
from fedbucket.protocol.stores import Store

_SUFFIX = ".origins.json"


class SavedOrigins(Document):
    """`MODEL.origins.json`. `earlier_training` is None if the model is known to have none."""

    model_sha256: Sha256
    earlier_training: EarlierTraining | None


def save_origins(model: Path, content: bytes, parent: Store, settings: FederationSettings) -> None:
    """Write the origins of the file `model`. An existing record stays, because the bucket may have lost some since."""
    if not _can_have_caveat(settings) or _find_origins(model, content) is not None:
        return
    origins = SavedOrigins(model_sha256=sha256(content), earlier_training=read_earlier_training(parent, settings))
    with replacing(model.with_suffix(_SUFFIX)) as draft:
        draft.write_bytes(origins.to_bytes())


def state_saved_privacy(model: Path, content: bytes, settings: FederationSettings) -> str:
    """Return the privacy statement of the file `model`, with what is known of its earlier training."""
    statement = privacy_statement(settings)
    if not _can_have_caveat(settings):
        return str(statement)
    origins = _find_origins(model, content)
    if origins is not None:
        return str(state_model_privacy(settings, origins.earlier_training))
    guarantee = f"{statement.guarantee}, for this study's rounds; any earlier training is unknown"
    return str(replace(statement, guarantee=guarantee))


def _can_have_caveat(settings: FederationSettings) -> bool:
    return settings.uses_dp and not settings.uses_sums


def _find_origins(model: Path, content: bytes) -> SavedOrigins | None:
    """Return the record beside a model; None if it is missing, damaged, or belongs to another model."""
    path = model.with_suffix(_SUFFIX)
    with suppress(OSError, InvalidDocument):
        origins = SavedOrigins.from_bytes(path.read_bytes(), str(path))
        if origins.model_sha256 == sha256(content):
            return origins
    return None
