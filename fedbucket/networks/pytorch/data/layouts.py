"""Choose the examples whose shapes a check uses, so that one odd example decides nothing, wherever it lies.

An example's *layout* is its nesting, shapes and dtypes.
"""

from collections.abc import Callable, Hashable, Iterator, Sized
from contextlib import suppress
from typing import Any, cast

from torch.utils.data import Dataset

from fedbucket.networks.pytorch.data.collation import load_row, nested_tensors_of_task
from fedbucket.networks.pytorch.data.structures import describe_layout, to_device
from fedbucket.networks.pytorch.per_example.general_path import Row
from fedbucket.networks.pytorch.per_example.path_choice import NO_EXAMPLE_FITS
from fedbucket.networks.pytorch.per_example.synthetic_rows import make_synthetic_row
from fedbucket.networks.pytorch.user_task.task import Task, take_first
from fedbucket.protocol.errors import TaskError, UnsupportedModel

# A model that needs valid values, such as boxes, rejects every synthetic row. So only this many examples are searched
# for a layout that it accepts, before the others are used.
_SEARCHED_EXAMPLES = 16
MAX_REFUSED_LAYOUTS = 8  # if a model is refused for so many layouts that it accepts, the fault is its own


def list_layouts(task: Task, dataset: Dataset[Any], device: str = "cpu") -> Iterator[tuple[int, Row]]:
    """Yield the index of the first example of each layout, and a synthetic row like it.

    Raises:
        TaskError: no example can be loaded.
    """
    size = len(cast(Sized, dataset))
    if nested_tensors_of_task(task, dataset) is not None:  # all rows have one layout
        size = min(size, 1)
    seen: set[Hashable] = set()
    first_error = None
    for index in range(size):
        try:
            with task.blamed("data()"):
                inputs, targets, _ = load_row(task, dataset, index)
                synthetic_row = make_synthetic_row(to_device((inputs, targets), device))
        except TaskError as error:
            first_error = first_error or error
            continue
        layout = describe_layout(synthetic_row)
        if layout not in seen:
            seen.add(layout)
            yield index, synthetic_row
    if first_error is not None and not seen:
        raise first_error


def rank_layouts(
    task: Task, dataset: Dataset[Any], device: str, accepts: Callable[[Row], bool], fits: Callable[[Row], bool]
) -> Iterator[Row]:
    """Yield a synthetic row of each layout that `fits` into memory, starting with those that the model `accepts`.

    Raises:
        TaskError: no example can be loaded, or none fits.
    """
    rows = _rank_layouts(task, dataset, device, lambda row: fits(row) and accepts(row))
    fitting_rows = filter(fits, rows)
    first_row = next(fitting_rows, None)
    if first_row is None:
        raise UnsupportedModel(f"{task.path}: {NO_EXAMPLE_FITS}")
    yield first_row
    yield from fitting_rows


def _rank_layouts(task: Task, dataset: Dataset[Any], device: str, accepts: Callable[[Row], bool]) -> Iterator[Row]:
    leading = take_first(dataset, _SEARCHED_EXAMPLES)
    rejected = []
    seen = set()
    with suppress(TaskError):  # a later example may load
        for _, row in list_layouts(task, leading, device):
            seen.add(describe_layout(row))
            if accepts(row):
                yield row
            else:
                rejected.append(row)
    yield from rejected
    for _, row in list_layouts(task, dataset, device):
        if describe_layout(row) not in seen:
            yield row
