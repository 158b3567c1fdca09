"""The options of a validation, and their translation into the study's `[table]` settings. No data are read.

`proposal.py` supplies the columns. Here, `content` is a table's settings as a plain dictionary, `section` is its part
`[table.validation]`, and a *level* is one value of a categorical column.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Self

from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import RequestError, TaskError
from fedbucket.protocol.settings import Table
from fedbucket.protocol.settings.current_methods import with_current_table
from fedbucket.protocol.settings.tables.validation import Score
from fedbucket.protocol.weights.layout import layout_of
from fedbucket.table_models.proposals.schema import build_table
from fedbucket.table_models.validation.predictions import NO_BASELINE_HAZARD, check_model, load_model
from fedbucket.tables.formats.normalising import level_key, match_name
from fedbucket.tables.schema.levels import require_event

SHARED_SETTINGS = {"task", "target", "person", "noun", "include", "columns"}
"""The settings that a validation inherits from the table that it is derived from."""
# Maps a key of [table.validation] to the request's field that `build_table` names in an error.
_REQUEST_FIELD_BY_SETTING = {name: name for name in ("column", "score", "event", "time", "horizon", "thresholds", "by")}


@dataclass(frozen=True)
class ValidationSpecification:
    """The options of a validation. Exactly one of `model`, `score` and `column` gives the predictions.

    Attributes:
        model: the bytes of a model file.
        trained_at: the sites that fitted the model; None if they are not known.
        score: a published risk score.
        column: a column that already holds the predictions.
        event: the outcome whose risk a score or a column gives, as COLUMN or COLUMN=LEVEL.
        time: for a survival outcome, the column with the follow-up time.
        horizon: for a survival outcome, the time up to which the risk is predicted.
        thresholds: the risks at which sensitivity and specificity are reported.
        by: a categorical column whose levels define subgroups.
        per_site: whether each site's own metrics are published.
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
        """Return the specification with its columns spelled as in `names`."""
        return replace(
            self,
            by=_match_optional(self.by, names),
            time=_match_optional(self.time, names),
            column=_match_optional(self.column, names),
            score=_match_columns(self.score, names) if self.score else None,
        )

    @property
    def kinds(self) -> dict[str, str]:
        """The required kind, "numeric" or "category", of each column that `score`, `column` and `time` name."""
        score_kinds = self.score.kinds if self.score else {}
        return score_kinds | {name: "numeric" for name in (self.column, self.time) if name}

    def choose_target(self, target: str | None) -> str | None:
        """Return the outcome's column: the model's, the event's, or else `target`."""
        if self.model is not None:
            return load_model(self.model).table.target
        event_column, _, _ = (self.event or "").partition("=")
        return event_column or target


def table_for_model(
    request: ValidationSpecification, is_private: bool, columns: Mapping[str, Any] | None = None
) -> Table:
    """Return the schema for validating a model file. It has the model's columns and inclusion criteria.

    Args:
        columns: the settings of further columns, such as `by`. Columns that the model has keep the model's settings.
    """
    assert request.model is not None, "the request names a model"
    model = load_model(request.model)
    model_table = model.table
    survival = model.table.survival
    horizon = request.horizon
    if survival is not None and horizon is None:
        horizon = survival.horizon
    needs_horizon = survival is not None
    has_horizon = horizon is not None
    if has_horizon != needs_horizon:
        raise RequestError("horizon", "is required for a survival model without its own, and not allowed for any other")

    content = model_table.model_dump(mode="json", include=SHARED_SETTINGS)
    extra_columns = {}
    for name, column in (columns or {}).items():
        if match_name(name, model_table.columns) not in model_table.columns:
            extra_columns[name] = column
    content["columns"] = extra_columns | content["columns"]

    model_reference = {
        "kind": model_table.model,
        "sha256": sha256(request.model),
        "size": len(request.model),
        "study": layout_of(request.model).metadata.get("federation"),
        "trained_at": request.trained_at,
        "required": model.required_inputs,
    }
    section: dict[str, Any] = {"model": model_reference}
    if len(model_table.classes) == 2:
        section["event"] = model_table.positive_class
        section["time"] = survival.time if survival else None
    table = _build_validation_table(content, section, replace(request, horizon=horizon))

    try:
        check_model(table, model, is_private=False)  # privacy is checked below, to name other fields in the error
    except TaskError as error:
        field = "horizon" if survival else "model"  # a survival model fails if the horizon is beyond its time grid
        raise RequestError(field, str(error)) from error
    # A Cox model without a baseline hazard estimates one from each site's rows, which differential privacy rules out.
    if is_private and horizon is not None and model.needs_own_rows:
        raise RequestError("model", NO_BASELINE_HAZARD, related=["is_private"])
    return table


def table_for_predictions(request: ValidationSpecification, content: dict[str, Any]) -> Table:
    """Return the schema for validating a score or a column of predictions.

    Args:
        content: table settings that include the outcome and every column that the request names.
    """
    columns = content["columns"]
    _, _, event_level = (request.event or "").partition("=")
    levels = columns[content["target"]].get("levels", ())
    if request.time and not event_level and len(levels) == 2:
        require_event(content["target"], levels, columns[content["target"]].get("level_labels", {}))
    event = _match_level(event_level, levels)
    score = _match_levels(request.score, columns) if request.score else None
    section = {"column": request.column, "time": request.time, "event": event or None, "score": score}
    return _build_validation_table(content, section, request)


def _build_validation_table(
    content: dict[str, Any], section: dict[str, Any], request: ValidationSpecification
) -> Table:
    section = section | {"horizon": request.horizon, "by": _match_optional(request.by, content["columns"])}
    if request.thresholds:
        section["thresholds"] = sorted(set(request.thresholds))
    overrides = {"model": "validation", "per_site": request.per_site, "validation": section}
    content = with_current_table(content | overrides, is_private=False)  # no method of a validation depends on that
    return build_table(content, _REQUEST_FIELD_BY_SETTING)


def _match_optional(name: str | None, names: Collection[str]) -> str | None:
    return match_name(name, names) if name else name


def _match_columns(score: Score, names: Collection[str]) -> Score:
    coefficients = {match_name(name, names): value for name, value in score.coefficients.items()}
    points = {match_name(name, names): value for name, value in score.points.items()}
    return score.model_copy(update={"coefficients": coefficients, "points": points})


def _match_levels(score: Score, columns: Mapping[str, Any]) -> dict[str, Any]:
    """Return the score's content with the levels spelled as in the schema."""
    content = score.model_dump(mode="json")
    for name, by_level in score.coefficients.items():
        if isinstance(by_level, dict):
            levels = columns.get(name, {}).get("levels", ())
            content["coefficients"][name] = {_match_level(level, levels): value for level, value in by_level.items()}
    return content


def _match_level(text: str, levels: Sequence[str]) -> str:
    """Return the level that equals `text` after normalisation, or `text` itself if there is none."""
    if text and text not in levels:
        for level in levels:
            if level_key(level) == level_key(text):
                return level
    return text
