"""`fedbucket.personalize`: adapt a trained PyTorch module to one site's examples."""

import time
from collections.abc import Callable, Iterable
from dataclasses import replace
from numbers import Real
from typing import Any

from fedbucket.api.connect.pytorch import apply_names, list_autocast_warnings, personalize_own_copy
from fedbucket.api.names import read_names
from fedbucket.api.study import warn_of
from fedbucket.extras import wrap_user_errors
from fedbucket.protocol.errors import TaskError


def personalize(
    model: Any,
    dataset: Any,
    loss: Callable[[Any, Any], Any] | None = None,
    *,
    collate: Callable[[list[Any]], Any] | None = None,
    batch_size: int | None = None,
    seconds: float = 600,
    columns: Iterable[str | int] | None = None,
) -> Any:
    """Return a copy of a trained PyTorch module that is adapted to one site's examples. Nothing is sent.

    The outputs are recalibrated, if the last layer produces them. The copy is then fine-tuned, for a cross-validated
    rate and number of steps, which may be none. Frozen weights, `Standardize` and batch statistics stay as they are.

    **The result has no differential privacy,** so protect it like the examples. It is worse than the federated model
    for classes and populations that the site lacks.

    Args:
        model: a module with the study's final weights. It stays unchanged.
        dataset: at least ten training examples, in any form that `Round.train` takes.
        loss: loss(output, target), which may compare the rows of a batch; None for cross entropy.
        collate: makes a batch from a list of examples.
        batch_size: the examples per step, if 64 need too much memory.
        seconds: the time limit. If it is reached, the best model so far is returned with a warning.
        columns: the study's `client.columns`, by which a data frame's columns are selected. None may be missing.

    Returns:
        A module of the same architecture, in evaluation mode.

    Raises:
        TaskError: an argument is invalid, the model or the loss failed, or there are too few examples.

    Example:
        own = fedbucket.personalize(client.final_model().load_into(model), dataset, loss)
    """
    with wrap_user_errors("client"):
        _check_limits(batch_size, seconds)
        columns = read_names("columns", columns)
        dataset, name_warnings = apply_names(dataset, columns, (), "personalize()", model=model, collate=collate)
        warn_of(name_warnings + list_autocast_warnings("personalize()"))
        deadline = time.monotonic() + seconds
        module, notices = personalize_own_copy(
            model, dataset, batch_size, lambda: time.monotonic() > deadline, loss=loss, collate=collate
        )
    warn_of(replace(notice, remedy=notice.remedy or "Allow more with `seconds=`.") for notice in notices)
    return module


def _check_limits(batch_size: Any, seconds: Any) -> None:
    if not isinstance(seconds, Real) or not float(seconds) > 0:
        raise TaskError(f"personalize(): expected a positive number as `seconds`, got {seconds!r}")
    if batch_size is not None and (type(batch_size) is not int or not 1 <= batch_size <= 64):
        raise TaskError(f"personalize(): expected an int from 1 to 64 as `batch_size`, got {batch_size!r}")
