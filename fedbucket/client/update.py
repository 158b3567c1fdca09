"""Turn the result of local training into the file that the client uploads."""

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.client.ledger.ledger import ENTRY
from fedbucket.client.ledger.round_account import RoundAccount
from fedbucket.client.privacy.noise import Source
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.records import Metrics
from fedbucket.protocol.weights import layout

Masks = Callable[[Mapping[str, NDArray[np.float64]], bytes, Mapping[str, str]], bytes]


@dataclass(frozen=True)
class Learned:
    """The result of local training.

    Attributes:
        difference: u = local − global by tensor, float64, in the model's shapes. Omitted tensors are unchanged.
        metrics: the global model's metrics on the client's validation split; empty unless they are shared without
            noise.
        correct: the number of validation examples that the global model predicts correctly; None unless it is shared
            with noise.
        tied: for tied weights, maps each further name of a tensor to its name in `difference`.
        weights: the local weights, instead of `difference`, if neither DP nor secure aggregation needs a difference.
        unshown: the device type that computed a release with unit "example", if the guarantee has not been verified on
            it (`client.device.unshown`).
        is_sum: whether `difference` is a bounded sum (`exchange.sums`), which is uploaded as it is.
    """

    difference: Mapping[str, NDArray[np.float64]]
    metrics: Metrics = field(default_factory=dict)
    correct: int | None = None
    tied: Mapping[str, str] = field(default_factory=dict)
    unshown: str | None = None
    weights: Mapping[str, NDArray[Any]] = field(default_factory=dict)
    is_sum: bool = False


def update_file(
    client: str,
    normals: Source,
    account: RoundAccount | None,
    federation: str,
    round_: int,
    model: bytes,
    learned: Learned,
    masks: Masks | None = None,
) -> bytes:
    """Charge the round, add noise to the difference, and return the weight file to upload.

    Args:
        normals: standard normals for the noise.
        account: charges the round before any noise is drawn; None without DP.
        masks: builds the masked file; None to upload the weights themselves.

    Raises:
        BudgetExceeded, LedgerError: the round could not be charged.
    """
    metadata = {"federation": federation, "round": str(round_), "client": client}
    metrics = learned.metrics
    difference = learned.difference
    if account is not None:
        metadata[ENTRY] = account.charge(sha256(model))
        if masks:
            release = account.mechanism.release_share
        else:
            release = account.mechanism.release
        difference, statement = release(difference, normals)
        if learned.unshown is not None:
            statement = statement | {"unshown_device": learned.unshown}
        metadata["privacy"] = json.dumps(statement | account.spent(), sort_keys=True)
        if learned.correct is not None:
            metrics = {"accuracy": account.accuracy(learned.correct, normals)}
    if metrics:
        metadata["metrics"] = json.dumps(metrics, sort_keys=True)
    # Copy tied weights after the noise, so that all names get the same draw. Otherwise the name that is loaded last
    # would overwrite the others.
    again = {name: difference[first] for name, first in learned.tied.items() if first in difference}
    if masks is not None:
        return masks({**difference, **again}, model, metadata)
    if learned.is_sum:
        return layout.dump(difference, metadata)
    return layout.dump(_moved(layout.load(model), {**difference, **again}, learned.weights), metadata)


def _moved(
    model: Mapping[str, NDArray[Any]],
    difference: Mapping[str, NDArray[np.float64]],
    weights: Mapping[str, NDArray[Any]],
) -> dict[str, NDArray[Any]]:
    """Return the model's floating-point tensors, from `weights` or else plus `difference`, in the model's dtypes."""
    floating = {name: tensor for name, tensor in model.items() if np.issubdtype(tensor.dtype, np.floating)}
    added = partial(np.add, dtype=np.float64, casting="same_kind")  # with `out`, this allocates no float64 temporary
    tensors = {}
    for name, old in floating.items():
        if name in weights:
            tensors[name] = weights[name].astype(old.dtype, copy=False)
        else:
            tensors[name] = added(old, difference.get(name, 0.0), out=np.empty_like(old))
    return tensors
