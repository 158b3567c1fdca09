"""Open what both unmasking and aggregation read: a cohort's updates, and the outcome of a round's unmasking."""

from contextlib import suppress

from fedbucket.aggregator.hashed import HashedObject
from fedbucket.protocol import keys
from fedbucket.protocol.errors import (
    CohortUnreadable,
    InvalidTensorFile,
    NotFound,
    VersionMismatch,
)
from fedbucket.protocol.records import Outcome, StoredUpdate
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.stores import Store
from fedbucket.protocol.weights import layout
from fedbucket.protocol.weights.file import WeightFile, open_weights


def read_outcome(store: Store, federation: str, round_: int) -> Outcome:
    """Return the unmasking outcome of a round; raises CohortUnreadable if it is missing."""
    key = str(keys.Outcome(federation, round_))
    try:
        return Outcome.from_bytes(store.read(key), key)
    except NotFound as error:
        raise CohortUnreadable(f"{key} is missing, although it was written before the model: restore it") from error


def read_last_outcome(store: Store, settings: FederationSettings, round_: int) -> Outcome | None:
    """Return the previous round's unmasking outcome; None for the first round, and without secure aggregation."""
    if settings.secure_aggregation is None or round_ == 0:
        return None
    return read_outcome(store, settings.name, round_ - 1)


def open_member(
    store: Store, member: StoredUpdate, tensor_cache: layout.TensorCache | None = None, by_digest: bool = False
) -> WeightFile:
    """Open a member's update so that every read returns the bytes that the cohort recorded.

    Args:
        tensor_cache: a cache through which files with the same tensors share their parsed headers.
        by_digest: whether to hash the update even if the store's version already identifies its content.

    Raises:
        CohortUnreadable: the update is missing or was replaced.
    """
    try:
        with suppress(VersionMismatch):  # in a copied or restored bucket all versions are new
            update = open_weights(store, member.key, member.version, tensor_cache=tensor_cache)
            if not update.forgeable and not by_digest:  # forgeable: the content can change under the same version
                return update
        return _open_hashed(store, member, tensor_cache)
    except (NotFound, VersionMismatch, InvalidTensorFile) as error:
        raise CohortUnreadable(f"{member.key} is missing or differs from its record in cohort.json: {error}") from error


def _open_hashed(store: Store, member: StoredUpdate, tensor_cache: layout.TensorCache | None) -> WeightFile:
    """Open an update after checking its SHA-256. If its content can change within a version, check every read too."""
    hashed = HashedObject(store, member.key)
    sha256 = hashed.sha256
    if sha256 != member.sha256:
        raise CohortUnreadable(f"{member.key} has SHA-256 {sha256}, cohort.json records {member.sha256}: restore it")
    source = hashed if hashed.info.forgeable else store
    return open_weights(source, member.key, hashed.info.version, tensor_cache=tensor_cache)
