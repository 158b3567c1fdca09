"""Answer rounds through weight files, for `fedbucket client fetch` and `fedbucket client submit`.

`fetch` writes a round's global model to a file, and records the round in private state. `submit` answers that round.
"""

import logging
import time
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path

from fedbucket.api.connect.connection import Connection
from fedbucket.api.connect.round import Round
from fedbucket.api.connect.weights import check_trained_weights_allowed
from fedbucket.files import OutputKind, require_replaceable
from fedbucket.networks.tasks.weight_file import open_weight_file
from fedbucket.output_kinds import list_members, read_weight_layout
from fedbucket.protocol import keys
from fedbucket.protocol.documents import Document, sha256
from fedbucket.protocol.errors import InvalidTensorFile, NotFound, RoundClosed
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import Sha256
from fedbucket.protocol.stores import ObjectInfo, put
from fedbucket.protocol.weights.layout import layout_of

log = logging.getLogger(__name__)

_CLOCK_SLACK = 2.0  # seconds, because some stores and file systems round timestamps to whole seconds


class FetchedModel(Document):
    """A record in private state that identifies the global model that `fedbucket client fetch` wrote for a round."""

    federation: str
    round: int
    model_sha256: Sha256


def _earlier_weights(model: bytes) -> OutputKind:
    """Return the kind of the files that share a tensor's name with a model. An .npz file may hold a site's data too."""
    names = layout_of(model).tensors.keys()

    def includes(path: Path) -> bool:
        earlier = read_weight_layout(path)
        if earlier is not None:
            return not names.isdisjoint(earlier.tensors)
        return not names.isdisjoint(member.removesuffix(".npy") for member in list_members(path))

    return OutputKind("an earlier version of this model", includes)


def fetch_to_file(connection: Connection, out: Path, timeout: float | None) -> Round | None:
    """Write the global model of the next round and return that round, or write the final model and return None."""
    round_ = next(connection.rounds(timeout), None)
    model = connection.final_model() if round_ is None else round_
    require_replaceable(out, _earlier_weights(model.content))
    model.save(out)
    if round_ is None:
        return None
    record = FetchedModel(federation=connection.study, round=round_.number, model_sha256=sha256(round_.content))
    put(connection.state, str(keys.Fetched(connection.study, round_.number)), record.to_bytes())
    return round_


def submit_file(
    connection: Connection, path: Path, metrics: Mapping[str, float] | None = None, *, skip_closed: bool = False
) -> bool:
    """Submit a safetensors or .npz file to the round that was fetched last. Returns and raises as `Round.submit`.

    Args:
        skip_closed: warn and return False if the round has closed. A stale file still raises RoundClosed.
    """
    check_trained_weights_allowed(connection._await_settings())  # raises only if the study protects single examples
    records = list(connection.state.list(keys.Fetched.prefix(federation=connection.study)))
    if not records:
        raise NotFound(f"no round of {connection.study} was fetched: run `fedbucket client fetch`, and train its model")
    newest_key = records[-1].key  # a listing is sorted by key, and so by round
    fetched = FetchedModel.from_bytes(connection.state.read(newest_key), newest_key)

    with ExitStack() as stack:
        try:
            weights = stack.enter_context(open_weight_file(path))
        except InvalidTensorFile as error:
            raise InvalidTensorFile(
                f"{path}: expected a safetensors or .npz file: {error}. Nothing was sent"
            ) from error
        _require_fresh_file(path, weights.metadata, fetched, records)
        try:
            return connection.submit(fetched.round, fetched.model_sha256, weights, metrics=metrics)
        except RoundClosed as error:
            if not skip_closed:
                raise
            log.warning("%s", Notice("missed-round", str(error)).line)
            return False


def _require_fresh_file(
    path: Path, metadata: Mapping[str, str], fetched: FetchedModel, records: list[ObjectInfo]
) -> None:
    """Raise RoundClosed if the weight file seems to be left over from an earlier round.

    Args:
        records: the stored record of each fetch, oldest first.
    """
    names_study = metadata.get("federation") == fetched.federation
    names_other_round = names_study and metadata.get("round") not in (None, str(fetched.round))
    has_earlier_fetch = len(records) > 1  # otherwise no file can be left over
    if names_other_round:
        evidence = "its metadata name another round"
    elif has_earlier_fetch and _is_older(path, records[-1]):
        evidence = "it is older than the last fetch"
    else:
        return
    raise RoundClosed(
        f"{path} is stale: {evidence}. Expected weights that were trained from global model {fetched.round}: "
        "train the fetched model, and write the file again. Nothing was charged or sent"
    )


def _is_older(path: Path, record: ObjectInfo) -> bool:
    """Return whether the file predates the record. Comparing ages makes the store's clock offset irrelevant."""
    file_age = time.time() - path.stat().st_mtime
    return file_age > record.age + _CLOCK_SLACK
