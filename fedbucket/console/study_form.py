"""The form of a new study, read as the same `StudyRequest` that `fedbucket start` makes from its options.

Columns and levels go by position, because a page escapes their names. Every mistake is a `RequestError`.
"""

import csv
import io
import math
import tomllib
from collections.abc import Callable, Mapping
from copy import deepcopy
from dataclasses import dataclass
from typing import Any, NamedTuple

from werkzeug.datastructures import MultiDict

from fedbucket.console.study_source import Source
from fedbucket.exchange.errors import RequestError, SettingsError
from fedbucket.exchange.settings import Category, Table, validate
from fedbucket.exchange.settings.cohort import Criterion
from fedbucket.exchange.settings.models import MODELS
from fedbucket.exchange.settings.validation import Score
from fedbucket.learners.kinds import request_named
from fedbucket.learners.proposals.defaults import MECHANISM, choose_epsilon, choose_unit, propose_privacy
from fedbucket.learners.proposals.options import FindModel
from fedbucket.learners.proposals.prediction import DEFAULT_MODEL
from fedbucket.learners.proposals.request import ModelRequest, Scope
from fedbucket.learners.proposals.schema import find_column


class Kind(NamedTuple):
    """A kind of study that the form offers, and its value of `table.model`."""

    title: str
    question: str
    model: str


KINDS = {
    "count": Kind("Count", "How many rows are eligible?", "counts"),
    "baseline": Kind("Baseline table", "Who are they? “Table 1” of a paper.", "statistics"),
    "odds": Kind("Odds ratios", "What is associated with an outcome?", "glm"),
    "survival": Kind("Survival", "How long until an event?", "survival"),
    "prediction": Kind("Prediction", "What is one case’s risk?", DEFAULT_MODEL),
    "validation": Kind("Validation", "How well does a given model work?", "validation"),
}
CONDITIONS = {
    "=": "is",
    "in": "is one of",
    "not in": "is none of",
    ">=": "is at least",
    ">": "is above",
    "<=": "is at most",
    "<": "is below",
}
SCORE, COLUMN = "a score", "a column"
"""The values of the field `validated` that name no study."""

_SIGNS = {"at_least": ">=", "above": ">", "at_most": "<=", "below": "<"}


def fill_defaults(source: Source) -> MultiDict[str, str]:
    """Return the fields of a form that starts from the source's own outcome, inputs and criteria."""
    schema = source.schema
    places = {name: str(place) for place, name in enumerate(schema.columns)}
    form = MultiDict({"kind": "count", "privacy": "suggested", "table": source.table_label})
    form["target"] = places[schema.target]
    if len(schema.classes) == 2:
        form["event"] = f"{places[schema.target]}:{schema.classes.index(schema.positive_class)}"
    if schema.survival is not None:
        form["time"] = places[schema.survival.time]
        form["grid"] = ", ".join(f"{time:g}" for time in schema.survival.grid)
    form.setlist("described", list(places.values()))
    form.setlist("inputs", [places[name] for name in schema.features])
    for name, criterion in schema.include.items():
        for sign, value in _split_criterion(criterion):
            form.update({"column": places[name], "condition": sign, "value": value})
    return form


def suggest_epsilon(source: Source, kind: str) -> float:
    """Return the default ε of a kind of study. A model takes that of the source, if that is a private model too."""
    inherited = (source.draft.get("privacy") or {}).get("epsilon")
    return choose_epsilon(KINDS[kind].model, source.schema.model, inherited)


@dataclass(frozen=True)
class StudyForm:
    """A posted form.

    Attributes:
        validated: the columns and criteria of the model that a validation names; None for any other study.
    """

    fields: MultiDict[str, str]
    source: Source
    validated: Table | None = None

    @property
    def kind(self) -> str:
        """A key of `KINDS`."""
        if self._read("kind") not in KINDS:
            raise RequestError("kind", "choose one")
        return self._read("kind")

    @property
    def is_per_site(self) -> bool:
        """Whether each site's own figures are asked for."""
        return MODELS[KINDS[self.kind].model].is_report and bool(self._read("per_site"))

    @property
    def event_rate(self) -> float | None:
        """The expected share of rows with the outcome, which only the forecast reads."""
        percent = self._read_number("event_rate")
        if percent is not None and percent >= 100:
            raise RequestError("event_rate", "expected a percentage below 100")
        return None if percent is None else percent / 100

    def read_privacy(self) -> dict[str, Any]:
        """Return the `[privacy]` section: that of the source if it suits sums, with the chosen ε."""
        if self._read("privacy") == "none":
            return {"mechanism": "none"}
        epsilon: float | None = suggest_epsilon(self.source, self.kind)
        if self._read("privacy") == "other":
            epsilon = self._read_number("epsilon")
        if epsilon is None:
            raise RequestError("epsilon", "is missing")
        privacy = self.source.draft.get("privacy") or {}
        if privacy.get("mechanism") != MECHANISM or privacy.get("unit") == "client":
            return propose_privacy(epsilon, choose_unit(bool(self.source.schema.person), KINDS[self.kind].model))
        return privacy | {"epsilon": epsilon}

    def read_scope(self) -> Scope:
        """Return the outcome and the criteria. A validated model keeps its own criteria on the other columns."""
        criteria = self._read_criteria()
        for name, criterion in (self.validated.include if self.validated else {}).items():
            criteria.setdefault(name, _split_criterion(criterion))
        include = [f"{name} {sign} {value}" for name, conditions in criteria.items() for sign, value in conditions]
        target = self._read_outcome() if self.kind in {"odds", "prediction"} else None
        return Scope(target, include=include, is_private=self._read("privacy") != "none")

    def read_analysis(self, find_model: FindModel) -> ModelRequest:
        """Return the request of the chosen kind."""
        model = KINDS[self.kind].model
        if self.kind == "prediction":
            model = self._read("method") or model
        readers: dict[str, Callable[[], dict[str, Any]]] = {
            "count": lambda: {"only_counts": True, "per_site": self.is_per_site},
            "baseline": lambda: {"by": self._read_column("by"), "per_site": self.is_per_site},
            "odds": self._read_odds,
            "survival": self._read_survival,
            "prediction": dict,
            "validation": self._read_validation,
        }
        return request_named(model).from_options(model, readers[self.kind](), find_model)

    def narrow_draft(self) -> dict[str, Any]:
        """Return the source's draft with only the chosen columns, and without another kind's own settings."""
        schema, draft = self.source.schema, deepcopy(self.source.draft)
        table = draft["table"]
        for name in ("include", "baseline", "per_site", *schema.sections):
            table.pop(name, None)
        if schema.sections:
            table["model"] = DEFAULT_MODEL
        if self.validated is not None:
            own = self.validated.model_dump(mode="json")["columns"]
            table["columns"] = {name: own[name] for name in self.validated.include} | table["columns"]
        kept = self._list_kept_columns() or list(table["columns"])
        if self.kind in {"odds", "survival", "prediction"} or table["target"] not in kept:
            _move_target(table, self._read_outcome() if self.kind != "baseline" else self._find_target(kept))
        if MODELS[KINDS[self.kind].model].is_descriptive:
            table["outcome_required"] = False  # the form names no outcome, so no row is left out for lack of one
        dropped = [name for name in table["columns"] if name not in kept]
        table["columns"] = {name: column for name, column in table["columns"].items() if name in kept}
        table["ignore"] = [name for name in (*table.get("ignore", ()), *dropped) if name not in kept]
        table["learned"] = [name for name in table.get("learned", ()) if name in kept]
        return draft

    def _list_kept_columns(self) -> list[str] | None:
        """Return the columns that stay, for the kinds that use every column; None for the others."""
        restricted = list(self._read_criteria())
        if self.kind == "baseline":
            kept = [*self._read_columns("described"), *restricted, *filter(None, [self._read_column("by")])]
            if len(set(kept)) < 2:
                raise RequestError("described", "tick at least two columns")
            return kept
        if self.kind != "prediction":
            return None
        outcome, inputs = self._read_outcome(), self._read_inputs()
        if unticked := [name for name in restricted if name not in (outcome, *inputs)]:
            raise RequestError("inputs", f"tick {unticked[0]!r} too: a prediction reads every column with a criterion")
        return [outcome, *inputs]

    def _find_target(self, kept: list[str]) -> str:
        """Return a column that can stand in as the target of a baseline table, which needs none."""
        columns = self.source.schema.columns
        fitting = (name for name in kept if columns[name].kind == "numeric" or _count_levels(columns[name]) > 1)
        if (target := next(fitting, None)) is None:
            raise RequestError("described", "tick a number or a category too")
        return target

    def _read_odds(self) -> dict[str, Any]:
        name, level = self._read_event()
        column = self.source.schema.columns[name]
        assert isinstance(column, Category), "only a category has events"
        first, second = column.levels
        is_default = level == second and column.reference is None
        references = [] if is_default else [f"{name}={first if level == second else second}"]
        return self._read_terms() | {"family": "binomial", "references": references}

    def _read_survival(self) -> dict[str, Any]:
        time = self._read_column("time")
        if time is None:
            raise RequestError("time", "choose the column with the follow-up time")
        event, group = "=".join(self._read_event()), self._read_column("by")
        return self._read_terms() | {"time": time, "event": event, "group": group, "grid": self._read_grid()}

    def _read_terms(self) -> dict[str, Any]:
        main, inputs = self._read_column("main"), self._read_inputs()
        if main is not None and main not in inputs:
            raise RequestError("main_input", f"tick {main!r} among the inputs too", related=["inputs"])
        return {"inputs": inputs or [""], "main_input": main, "site_effects": bool(self._read("site_effects"))}

    def _read_inputs(self) -> list[str]:
        outcomes = {self._read_outcome(), self._read_column("time") if self.kind == "survival" else None}
        inputs = [name for name in self._read_columns("inputs") if name not in outcomes]
        if not inputs and self.kind != "survival":
            raise RequestError("inputs", "tick at least one besides the outcome")
        return inputs

    def _read_validation(self) -> dict[str, Any]:
        validated, horizon = self._read("validated"), self._read_number("horizon")
        values: dict[str, Any] = {"by": self._read_column("by"), "per_site": self.is_per_site, "horizon": horizon}
        if validated not in (SCORE, COLUMN):
            return values | {"study": validated}
        values |= {"event": "=".join(self._read_event()), "time": self._read_column("time") if horizon else None}
        if validated == SCORE:
            return values | {"score": _parse_score(self._read("score"), self.source.schema)}
        if self._read_column("predictions") is None:
            raise RequestError("column", "choose the column with the predictions")
        return values | {"column": self._read_column("predictions")}

    def _read_outcome(self) -> str:
        target = self._read_column("target") if self.kind == "prediction" else self._read_event()[0]
        if target is None:
            raise RequestError("target", "choose one")
        return target

    def _read_event(self) -> tuple[str, str]:
        events = list_events(self.source.schema)
        if self._read("event") not in events:
            raise RequestError("event", "choose a category with two levels")
        return events[self._read("event")]

    def _read_criteria(self) -> dict[str, list[tuple[str, str]]]:
        criteria: dict[str, list[tuple[str, str]]] = {}
        for place, sign, value in zip(*map(self.fields.getlist, ("column", "condition", "value")), strict=False):
            if bool(place) != bool(value.strip()):
                raise RequestError("include", "give each criterion a column and a value, or leave both empty")
            if place:
                criteria.setdefault(self._name_column("include", place), []).append((sign, value.strip()))
        return criteria

    def _read_grid(self) -> list[float]:
        try:
            return [float(time) for time in self._read("grid").replace(",", " ").split()]
        except ValueError:
            raise RequestError("grid", f"expected times such as 12, 24, 36, got {self._read('grid')!r}") from None

    def _read_number(self, field: str) -> float | None:
        if not self._read(field):
            return None
        try:
            number = float(self._read(field))
        except ValueError:
            number = math.nan
        if not 0 < number < math.inf:
            raise RequestError(field, f"expected a number above 0, got {self._read(field)!r}")
        return number

    def _read_column(self, field: str) -> str | None:
        return self._name_column(field, self._read(field)) if self._read(field) else None

    def _read_columns(self, field: str) -> list[str]:
        return [self._name_column(field, place) for place in self.fields.getlist(field)]

    def _name_column(self, field: str, place: str) -> str:
        names = {str(number): name for number, name in enumerate(self.source.schema.columns)}
        if place not in names:
            raise RequestError(field, "choose one of the columns")
        return names[place]

    def _read(self, field: str) -> str:
        return self.fields.get(field, "").strip()


def list_events(schema: Table) -> dict[str, tuple[str, str]]:
    """Return the column and the level of each possible event, by its value in the form."""
    return {
        f"{place}:{index}": (name, level)
        for place, (name, column) in enumerate(schema.columns.items())
        if isinstance(column, Category) and len(column.levels) == 2
        for index, level in reversed(list(enumerate(column.levels)))
    }


def _count_levels(column: object) -> int:
    return len(getattr(column, "levels", ()))


def _move_target(table: dict[str, Any], target: str) -> None:
    """Make another column the target, so that the earlier one is kept or dropped like any other."""
    columns: Mapping[str, Any] = table["columns"]
    table["target"] = target
    table["task"] = "classification" if columns[target]["kind"] == "category" else "regression"


def _split_criterion(criterion: Criterion) -> list[tuple[str, str]]:
    if criterion.one_of is None:
        return [(_SIGNS[name], str(bound).removesuffix(".0")) for name, bound in criterion.bounds.items()]
    if len(criterion.one_of) == 1 and criterion.one_of[0]:
        return [("=", criterion.one_of[0])]
    line = io.StringIO()
    csv.writer(line, quoting=csv.QUOTE_ALL).writerow(criterion.one_of)
    return [("in", line.getvalue().strip())]


def _parse_score(text: str, schema: Table) -> Score:
    try:
        score = validate(Score, tomllib.loads(text), "the score")
    except tomllib.TOMLDecodeError as error:
        raise RequestError("score", f"expected TOML: {error}") from error
    except SettingsError as error:
        raise RequestError("score", "; ".join(error.problems)) from error
    for name in score.kinds:
        find_column(schema, "score", name)
    return score
