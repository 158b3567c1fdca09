"""What all ways of personalising a global model share: the folds, the loss, the choice of a strength, and the file."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from math import isfinite
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import TaskError, TooFewRows
from fedbucket.protocol.model_file import PERSONALIZED, PRIVACY, TABLE
from fedbucket.protocol.public import BASE
from fedbucket.protocol.settings import Table
from fedbucket.protocol.weights import layout
from fedbucket.tables.rows.encoding import Floats

UNCHANGED = "the global model, unchanged"
NOT_COVERED = (
    "NOT covered by differential privacy: this model was personalised on one client's rows without noise. "
    "Protect it like those rows"
)

Indices = NDArray[np.int64]

_FEWEST_GROUPS = 10
_GOLDEN = 0.6180339887498949  # its multiples spread sorted or periodic rows evenly over the folds
_PATIENCE = 2  # candidates in a row without progress
_PROGRESS = 0.01  # share of the validation loss


@dataclass(frozen=True)
class Personalized:
    """A global model adapted to one client.

    Attributes:
        tensors: its weights by name.
        strength: the chosen candidate, in words.
        rows: the number of training rows.
    """

    tensors: Mapping[str, NDArray[Any]]
    strength: str
    rows: int


def split_folds(groups: Indices, count: int) -> list[tuple[Indices, Indices]]:
    """Return the rows to fit and to validate on, for each of `count` folds of a cross-validation.

    Args:
        groups: shape (n,). Rows with the same number, such as those of one person, stay together.

    Raises:
        TooFewRows: there are fewer than ten groups.
    """
    distinct, group_of_row = np.unique(groups, return_inverse=True)
    if len(distinct) < _FEWEST_GROUPS:
        raise TooFewRows(
            f"personalisation needs at least {_FEWEST_GROUPS} training rows (or persons), got {len(distinct)}: "
            "use the global model"
        )
    fold_of_row = (group_of_row * _GOLDEN % 1 * count).astype(np.int64)
    return [(np.flatnonzero(fold_of_row != fold), np.flatnonzero(fold_of_row == fold)) for fold in range(count)]


def choose_candidate(global_loss: float, losses: Iterable[float]) -> int | None:
    """Return the index of the lowest validation loss; None if none is lower than the global model's.

    Args:
        losses: of candidates that move further and further from the global model. They are consumed until two in a
            row improve on the best candidate by less than 1 %.

    Raises:
        TaskError: the global model's loss is not finite.
    """
    if not isfinite(global_loss):
        raise TaskError(
            f"expected a finite loss of the global model on the training rows, got {global_loss}: "
            "check the rows for NaN, and the run for divergence"
        )
    best = None
    lowest = float("inf")
    stalled = 0
    for index, loss in enumerate(losses):
        stalled = 0 if loss + _PROGRESS * abs(loss) < lowest else stalled + 1
        if loss < lowest:
            best = index
            lowest = loss
        if stalled == _PATIENCE:
            break
    return best if lowest < global_loss else None


def dump_personalized(model: Personalized, global_model: bytes, client: str, table: Table | None) -> bytes:
    """Return the safetensors file of a personalised model. With `table`, it is complete for `fedbucket predict`."""
    inherited = layout.layout_of(global_model).metadata
    metadata = {name: inherited[name] for name in ("federation", BASE) if name in inherited}
    metadata |= {PERSONALIZED: client, PRIVACY: NOT_COVERED, "strength": model.strength}
    metadata["global_sha256"] = sha256(global_model)
    return layout.dump(model.tensors, metadata | ({TABLE: table.to_bytes().decode()} if table else {}))


def measure_loss(scores: Floats, targets: NDArray[Any]) -> tuple[float, Floats]:
    """Return the summed log loss of class numbers, or half the squared error of floats, and its derivative."""
    if targets.dtype.kind == "f":
        errors = scores - targets[:, None]
        return float((errors**2).sum() / 2), errors
    if scores.shape[1] == 1:
        logits = np.column_stack([np.zeros(len(scores)), scores])
    else:
        logits = scores
    logs = logits - np.logaddexp.reduce(logits, axis=1, keepdims=True)
    observed = (np.arange(len(targets)), targets)
    residuals = np.exp(logs)
    residuals[observed] -= 1
    return -float(logs[observed].sum()), residuals[:, -scores.shape[1] :]
