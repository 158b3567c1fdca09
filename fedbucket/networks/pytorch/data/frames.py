"""Read the data frames and series that a script passes: by the agreed names, and cell by cell."""

from collections.abc import Sequence
from typing import Any

from fedbucket.networks.pytorch.data.agreed_names import FindWidths, select_columns
from fedbucket.networks.pytorch.data.script_data import has_example_per_row, read_remaining_frames
from fedbucket.networks.pytorch.data.structures import list_leaves
from fedbucket.networks.tasks.cells import Numbers, warn_of_cells
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings.train import Name


def read_frames(
    dataset: Any, columns: Sequence[Name], call: str, find_widths: FindWidths, *, is_strict: bool, is_private: bool
) -> tuple[Any, list[Notice]]:
    """Return a script's data with `Numbers` for each frame and series, and the warnings.

    Args:
        is_strict: whether to refuse a missing column, and targets that are only text. A private round must not.
        is_private: whether text counts as missing. Otherwise, `to_dataset` refuses it.
    """
    if not has_example_per_row(dataset):
        return dataset, []
    dataset, notices = select_columns(dataset, columns, call, find_widths, is_strict=is_strict, is_private=is_private)
    dataset = read_remaining_frames(dataset, is_private=is_private)
    if is_strict:
        _require_numeric_targets(dataset, call)
    if is_private:
        notices = warn_of_cells(_list_numbers(dataset)) + notices
    return dataset, notices


def _list_numbers(value: Any) -> list[Numbers]:
    return [part for part in list_leaves(value) if isinstance(part, Numbers)]


def _require_numeric_targets(dataset: tuple[Any, ...], call: str) -> None:
    for targets in _list_numbers(dataset[1:]):
        for position in targets.list_without_numbers():
            if targets.text_counts[position]:
                raise TaskError(
                    f"{call}: expected targets of numbers, got only text in {targets.quote(position)}. Number the "
                    'classes by an agreed list, as in labels.map({"no": 0, "yes": 1}). Nothing was charged or sent'
                )
