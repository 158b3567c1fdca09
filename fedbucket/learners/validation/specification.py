"""What a validation is asked for, and the `[table]` that this gives on some columns. No data are read."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Self

from fedbucket.learners.proposals.schema import build_table
from fedbucket.learners.validation.predictions import NO_BASELINE_HAZARD, check_model, load_model
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import RequestError, TaskError
from fedbucket.protocol.settings import Table
from fedbucket.protocol.settings.tables.table import NEWEST_METHOD
from fedbucket.protocol.settings.tables.validation import Score
from fedbucket.tables.formats.normalising import level_key, match_name

SHARED_SETTINGS = {"version", "task", "target", "person", "noun", "include", "columns"}
"""What a validation takes from the table that it is derived from."""
_FIELDS = {name: name for name in ("column", "score", "event", "time", "horizon", "thresholds", "by")}


@dataclass(frozen=True)
class Specification:
    """One of `model`, `score` and `column` gives the predictions.

    Attributes:
        model: the bytes of a model file.
        trained_at: the clients that fitted it; None if they are not known.
        event: COLUMN or COLUMN=LEVEL: the outcome whose risk a score or a column gives.
    """

    model: bytes | None = None
    trained_at: Sequence[str] | None = None
    score: Score | None = None
    column: str | None = None
    event: str | None = None
    time: str | None = None
    horizon: float | None = None
    thresholds: Sequence[float] = ()
    by: str | None = None
    per_site: bool = True

    def matched_with(self, names: Collection[str]) -> Self:
        """Return the same with its columns spelled as in `names`."""
        by, time, column = (name and match_name(name, names) for name in (self.by, self.time, self.column))
        return replace(self, by=by, time=time, column=column, score=self.score and _match_columns(self.score, names))

    @property
    def kinds(self) -> dict[str, str]:
        """The kind that each column of the score, the predictions and the time must have."""
        numbers = dict.fromkeys(filter(None, (self.column, self.time)), "numeric")
        return (self.score.kinds if self.score else {}) | numbers

    def choose_target(self, target: str | None) -> str | None:
        """Return the outcome's column: the model's, the event's, or else `target`."""
        if self.model is not None:
            return load_model(self.model).table.target
        return (self.event or "").partition("=")[0] or target


def table_for_model(request: Specification, is_private: bool, columns: Mapping[str, Any] | None = None) -> Table:
    """Return the schema that validates a model file: its columns and criteria, and those `columns` that it lacks."""
    assert request.model is not None, "the request names a model"
    model = load_model(request.model)
    own = model.table
    survival = model.table.survival
    if (survival is None) != (request.horizon is None):
        raise RequestError("horizon", "is required for a survival model, and not allowed for any other")
    content = own.model_dump(mode="json", include=SHARED_SETTINGS)
    added = {name: each for name, each in (columns or {}).items() if match_name(name, own.columns) not in own.columns}
    content["columns"] = added | content["columns"]
    pinned = {"kind": own.model, "sha256": sha256(request.model), "size": len(request.model)}
    section: dict[str, Any] = {"model": pinned | {"trained_at": request.trained_at, "required": model.required_inputs}}
    if len(own.classes) == 2:
        section |= {"event": own.positive_class, "time": survival and survival.time}
    table = _complete(content, section, request)
    try:
        check_model(table, model, is_private=False)
    except TaskError as error:
        raise RequestError("horizon" if survival else "model", str(error)) from error
    if is_private and request.horizon is not None and model.needs_own_rows:
        raise RequestError("model", NO_BASELINE_HAZARD, related=["is_private"])
    return table


def table_for_predictions(request: Specification, content: dict[str, Any]) -> Table:
    """Return the schema that validates a score or a column, from the content of a table with their columns."""
    columns = content["columns"]
    event = _match_level((request.event or "").partition("=")[2], columns[content["target"]].get("levels", ()))
    score = request.score and _match_levels(request.score, columns)
    section = {"column": request.column, "time": request.time, "event": event or None, "score": score}
    return _complete(content, section, request)


def _complete(content: dict[str, Any], section: dict[str, Any], request: Specification) -> Table:
    section |= {"horizon": request.horizon, "by": request.by and match_name(request.by, content["columns"])}
    if request.thresholds:
        section["thresholds"] = sorted(set(request.thresholds))
    own = {"model": "validation", "method": NEWEST_METHOD, "per_site": request.per_site, "validation": section}
    return build_table(content | own, _FIELDS)


def _match_columns(score: Score, names: Collection[str]) -> Score:
    coefficients = {match_name(name, names): own for name, own in score.coefficients.items()}
    points = {match_name(name, names): own for name, own in score.points.items()}
    return score.model_copy(update={"coefficients": coefficients, "points": points})


def _match_levels(score: Score, columns: Mapping[str, Any]) -> dict[str, Any]:
    """Return the score's content with the levels spelled as in the schema."""
    content = score.model_dump(mode="json")
    for name, own in score.coefficients.items():
        if isinstance(own, dict):
            levels = columns.get(name, {}).get("levels", ())
            content["coefficients"][name] = {_match_level(level, levels): value for level, value in own.items()}
    return content


def _match_level(wanted: str, levels: Sequence[str]) -> str:
    return next((level for level in levels if wanted and level_key(level) == level_key(wanted)), wanted)
