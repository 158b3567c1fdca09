"""Report the centres and scales of a global model's inputs and targets, and warn of those that are unknown."""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from fedbucket.learners.results.exhibits import Row, Table
from fedbucket.learners.results.lenient import as_mapping, as_number
from fedbucket.protocol.added_scaling import is_for_targets, list_optional_layers
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.scales import LIMIT, StandardizeTensors, Status, list_scaling_layers
from fedbucket.protocol.weights.file import Piece, WeightFile, read_all
from fedbucket.wording import DASH, series

SCALE_FIELDS = {"input_scales": False, "target_scales": True}  # of the results, and whether each is about targets

_STATUS_NAMES = {float(status): status.name.lower() for status in Status}
_SOURCES = {
    "unfitted": "not fitted",
    "public": "public",
    "fitted": "estimated",
    "indicator": "mostly 0 or 1, or learned, so not scaled",
    "unknown": "unknown, or constant",
    "shared": "unknown, so shared with other columns",
}
_INHERITED = "kept from the initial model"
_MAX_DIGITS = 9


def read_scales(model: WeightFile, *, of_targets: bool = False) -> list[dict[str, Any]]:
    """Return one entry per column of the layers in use, for the inputs or for the targets."""
    tensors = model.layout.tensors
    columns = []
    for layer in list_scaling_layers(tensors):
        pieces = [Piece(name, 0, tensors[name].count) for name in StandardizeTensors.of(layer)]
        centres, scales, statuses = (read_all(model, [piece]).tolist() for piece in pieces)
        is_idle = layer in list_optional_layers(tensors) and {Status.UNFITTED, Status.UNUSED}.issuperset(statuses)
        if is_idle or is_for_targets(layer) != of_targets:
            continue
        for centre, scale, status in zip(centres, scales, statuses, strict=True):
            columns.append({"centre": centre, "scale": scale, "status": _STATUS_NAMES.get(round(status), "unknown")})
    return columns


def read_scale_fields(model: WeightFile, open_first_model: Callable[[], WeightFile]) -> dict[str, Any]:
    """Return the `SCALE_FIELDS` that a model has. A column is `inherited` if it was fitted outside this study's ε."""
    fields = {}
    for field, of_targets in SCALE_FIELDS.items():
        columns = read_scales(model, of_targets=of_targets)
        if columns:
            initial = read_scales(open_first_model(), of_targets=of_targets)
            fields[field] = list(
                map(_mark_inherited, columns, initial or [{"status": "unfitted"}] * len(columns), strict=False)
            )
    return fields


def _mark_inherited(column: dict[str, Any], initial: Mapping[str, Any]) -> dict[str, Any]:
    return column if initial["status"] in ("unfitted", "public") else column | {"inherited": True}


def warn_of_unknown_scales(
    columns: Sequence[Mapping[str, Any]], is_private: bool, *, of_targets: bool = False
) -> Iterator[Notice]:
    """Yield a warning that names each column of a final model whose scale was not found."""
    statuses = [column["status"] for column in columns]
    if "unfitted" in statuses:
        yield Notice("unknown-scales", "The study ended before it had found the scales, so the model is untrained.")
        return
    unknown = [str(index) for index, status in enumerate(statuses) if status in ("unknown", "shared")]
    if not unknown:
        return
    causes = "constant or mostly missing"
    remedy = "In a new study, leave such columns out, or scale them by public constants."
    if is_private:
        causes = "constant, mostly missing or 0, or hidden by the noise"
        remedy += " More examples or a larger ε help too. A column of only 0 and 1 needs no scale."
    amount = f"{len(unknown)} of {len(columns)} {'target' if of_targets else 'input'} columns"
    sentence = f"The study found no scale for {amount} (counted from 0): {series(unknown)}."
    detail = f"Such a column is {causes}, and the model may {'predict' if of_targets else 'use'} it poorly."
    yield Notice("unknown-scales", sentence, detail, remedy)


def describe_scaling(columns: Sequence[Any], is_private: bool, *, of_targets: bool = False) -> str:
    """Return the sentence for the methods paragraph."""
    limit = f"Inputs were centred, scaled and limited to ±{LIMIT}, and missing values were set to the centre"
    if of_targets:
        limit = "The model's outputs were centred and scaled to the targets' units"
    if _has_inherited(columns) and not _has_own_estimates(columns):
        return f"{limit}. The centres and scales were {_INHERITED}."
    if not _has_own_estimates(columns):
        return f"{limit}. The centres and scales were public."
    histograms = "histograms with a round's protection" if is_private else "exact histograms, sent as updates"
    subject = "Centres and scales"
    if _has_inherited(columns):
        subject = f"Some centres and scales were {_INHERITED}. The others"
    return f"{limit}. {subject} were estimated before training, from {histograms}."


def _has_inherited(columns: Sequence[Any]) -> bool:
    return any(column.get("inherited") for column in map(as_mapping, columns))


def _has_own_estimates(columns: Sequence[Any]) -> bool:
    return any(column.get("status") != "public" and not column.get("inherited") for column in map(as_mapping, columns))


def tabulate_scales(columns: Sequence[Any], is_private: bool, *, of_targets: bool = False) -> Table:
    """Return the table of the field `input_scales` or `target_scales`."""
    rows = []
    for index, column in enumerate(map(as_mapping, columns)):
        figures = _format_figures(as_number(column.get("centre")), as_number(column.get("scale")))
        source = _INHERITED if column.get("inherited") else _SOURCES.get(str(column.get("status")), DASH)
        rows.append(Row(str(index), (*figures, source)))
    notes = ["Columns are counted from 0." if of_targets else "Columns are the first layers' inputs, counted from 0."]
    if _has_own_estimates(columns):
        origin = "noised releases" if is_private else "from coarse histograms"
        notes.append(f"Estimates are {origin}: do not report them as means or standard deviations.")
    if _has_inherited(columns):
        notes.append(f"Values that were {_INHERITED} have only the protection of their earlier training.")
    head = ("Column", "Centre", "Scale", "Source")
    kind = "target" if of_targets else "input"
    return Table(f"{kind}-scales", f"Centres and scales of the {kind}s", head, tuple(rows), (" ".join(notes),))


def _format_figures(centre: float | None, scale: float | None) -> tuple[str, str]:
    """Round the scale to two digits, and the centre to one further place."""
    if centre is None or scale is None or scale <= 0:
        return DASH, DASH
    decimals = 1 - math.floor(math.log10(scale))
    return f"{round(centre, decimals + 1):z,.{_MAX_DIGITS}g}", f"{round(scale, decimals):,.{_MAX_DIGITS}g}"
