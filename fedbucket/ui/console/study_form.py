"""Read the console's form for a new study. `new_study.py` assembles the parts into a `StudyRequest`.

The form starts from a *source*: an earlier study or an uploaded file. The source's *draft* is the content of a
federation.toml. The kind `AS_DRAFTED` keeps an uploaded analysis that the form's fields cannot express.

The form refers to columns and levels by position, because escaping them for a page can alter their names. Every
mistake in the form raises `RequestError`.
"""

import tomllib
from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass
from typing import Any

from werkzeug.datastructures import MultiDict

from fedbucket.protocol.errors import RequestError, SettingsError
from fedbucket.protocol.settings import Category, Numeric, Table, validate
from fedbucket.protocol.settings.current_methods import with_current_table
from fedbucket.protocol.settings.tables.models import MODELS
from fedbucket.protocol.settings.tables.regression import AUTO
from fedbucket.protocol.settings.tables.validation import Score
from fedbucket.table_models.proposals.choice import request_named
from fedbucket.table_models.proposals.defaults import (
    ADDITIONS,
    MECHANISM,
    choose_unit,
    propose_privacy,
)
from fedbucket.table_models.proposals.link_choice import derive_link
from fedbucket.table_models.proposals.options import FindModel
from fedbucket.table_models.proposals.prediction import DEFAULT_MODEL
from fedbucket.table_models.proposals.request import ModelRequest, Scope
from fedbucket.table_models.proposals.schema import build_table, find_column
from fedbucket.tables.rows.inclusion import parse_criteria
from fedbucket.tables.schema.levels import find_event
from fedbucket.ui.console.form_choices import (
    AS_DRAFTED,
    COLUMN,
    SCORE,
    find_drafted_kind,
    list_events,
    list_kinds,
    split_criterion,
    suggest_epsilon,
)
from fedbucket.ui.console.study_source import DraftSource, drop_missing_level, drop_other_columns, set_target
from fedbucket.ui.console.typed_numbers import format_number, parse_number, parse_numbers, parse_positive

_REGRESSION_SETTINGS_WITHOUT_FIELD = ("ridge", "robust", "ties")


@dataclass(frozen=True)
class StudyForm:
    """A posted form.

    Attributes:
        validated: for a validation of an earlier study's model, that study's schema; otherwise None.
    """

    fields: MultiDict[str, str]
    source: DraftSource
    validated: Table | None = None

    @property
    def kind(self) -> str:
        """The chosen kind of study, such as "count" or "odds": a key of `list_kinds`."""
        if self._read("kind") not in list_kinds(self.source):
            raise RequestError("kind", "choose one")
        return self._read("kind")

    @property
    def model(self) -> str:
        """The default `table.model` of the chosen kind of study."""
        return list_kinds(self.source)[self.kind].model

    @property
    def is_drafted_kind(self) -> bool:
        """Whether the chosen kind is an uploaded draft's kind. Settings that the form cannot show are then kept."""
        return self.kind == find_drafted_kind(self.source)

    @property
    def is_per_site(self) -> bool:
        """Whether each site's own figures are asked for."""
        if self.kind == AS_DRAFTED:
            return self.source.schema.per_site
        return self.kind != "prediction" and bool(self._read("per_site"))

    @property
    def event_rate(self) -> float | None:
        """The expected share of rows with the outcome, which only the forecast reads."""
        if self.kind not in {"odds", "survival"}:  # the other kinds hide the field
            return None
        percent = self._read_number("event_rate")
        if percent is None:
            return None
        if percent >= 100:
            raise RequestError("event_rate", "expected a percentage below 100")
        return percent / 100

    @property
    def _is_private(self) -> bool:
        return self._read("privacy") != "none"

    @property
    def _was_private(self) -> bool:
        return bool(self.source.draft.get("privacy", {}).get("mechanism") != "none")

    def read_privacy(self) -> dict[str, Any]:
        """Return the `[privacy]` section with the chosen ε. The source's section is kept if it suits the model."""
        if not self._is_private:
            return {"mechanism": "none"}
        epsilon: float | None = suggest_epsilon(self.source, self.kind)
        if self._read("privacy") == "other":  # the user entered an ε instead of taking the suggested one
            epsilon = self._read_number("epsilon")
        if epsilon is None:
            raise RequestError("epsilon", "is missing")
        privacy = self.source.draft.get("privacy") or {}
        # Proposed table studies use the DP mechanism `MECHANISM`, and protect rows or persons instead of whole sites.
        suits_table_models = privacy.get("mechanism") == MECHANISM and privacy.get("unit") != "client"
        is_private_draft = self.kind == AS_DRAFTED and "epsilon" in privacy
        if suits_table_models or is_private_draft:
            return privacy | {"epsilon": epsilon}
        has_persons = bool(self.source.schema.person)
        return propose_privacy(epsilon, choose_unit(has_persons, self.model))

    def read_scope(self) -> Scope:
        """Return the outcome and the inclusion criteria.

        A validation also keeps the validated model's criteria, except on columns for which the form has its own.
        """
        criteria = self._read_criteria()
        if self.validated is not None:
            for name, criterion in self.validated.include.items():
                criteria.setdefault(name, split_criterion(criterion))
        include = []
        for name, conditions in criteria.items():
            include += [f"{name} {sign} {value}" for sign, value in conditions]

        target = None
        if self.kind in {"odds", "prediction"}:
            target = self._read_outcome()
        event = self._read_predicted_event() if self.kind == "prediction" else None
        return Scope(target, include=include, is_private=self._is_private, event_level=event)

    def _read_predicted_event(self) -> str | None:
        """Return the level whose risk a prediction gives; None unless its outcome has two levels."""
        outcome = self._read_outcome()
        events = {value: level for value, (name, level) in list_events(self.source.schema).items() if name == outcome}
        event = events.get(self._read("event")) if self._read("event") else find_event(list(events.values()))
        if events and event is None:
            raise RequestError("event", f"choose the level of {outcome!r} whose risk is predicted")
        return event

    def read_analysis(self, find_model: FindModel) -> ModelRequest | None:
        """Return the request of the chosen kind; None for the draft's own analysis."""
        if self.kind == AS_DRAFTED:
            return None
        model = self.model
        if self.kind == "prediction":
            model = self._read("method") or model  # the form's field "method" holds a `table.model`
        readers: dict[str, Callable[[], dict[str, Any]]] = {
            "count": lambda: {"only_counts": True, "per_site": self.is_per_site},
            "baseline": lambda: {"by": self._read_column("by"), "per_site": self.is_per_site},
            "odds": self._read_odds,
            "survival": self._read_survival,
            "prediction": self._read_prediction,
            "validation": self._read_validation,
        }
        options = readers[self.kind]()
        return request_named(model).from_options(model, options, find_model)

    def read_link(self) -> dict[str, str]:
        """Return the setting `table.link` by its path; empty if the study has no link, or keeps that of its source."""
        is_additive = self.kind == "prediction" and self._read("method") in ("", DEFAULT_MODEL)
        if not is_additive or not isinstance(self.source.schema.columns[self._read_outcome()], Numeric):
            if self.kind == "prediction" and self._read("link"):
                raise RequestError("link", "applies only to an additive model of a number: choose the first entry")
            return {}
        link = self._read("link")
        if not link and self._is_private:
            link = derive_link(self.source.schema, self._read_outcome(), was_private=self._was_private)
        return {"table.link": link} if link else {}

    def list_kept_settings(self) -> dict[str, Any]:
        """Return the settings of an uploaded draft for which the form has no field, by path."""
        schema = self.source.schema
        draft = self.source.draft
        is_other_model = self.kind == "prediction" and self._read("method") not in ("", schema.model)
        if self.kind == AS_DRAFTED:
            return {}  # `narrow_draft` keeps the draft's whole analysis
        if not self.is_drafted_kind or is_other_model:
            return {}  # the draft's settings belong to a different analysis

        section = draft["table"].get(schema.model, {})
        names = list(section)
        if schema.is_regression:  # the form's fields determine a regression's other settings
            names = [name for name in names if name in _REGRESSION_SETTINGS_WITHOUT_FIELD]
        settings = {f"table.{schema.model}.{name}": section[name] for name in names}
        # `fine_grid` makes reviews warn that the grid's steps may hold few events. Keep it if the grid is unchanged.
        if schema.survival is not None and tuple(self._read_grid()) == schema.survival.grid:
            settings["table.survival.fine_grid"] = schema.survival.fine_grid

        if self._can_keep_rounds():
            settings["rounds"] = draft.get("rounds")
        return settings

    def _can_keep_rounds(self) -> bool:
        """Return whether the draft's number of rounds still suits the study.

        It does not if the form turns DP on or off, or switches between plain survival curves and a regression.
        """
        has_only_curves = self.kind == "survival" and not self._read_inputs()
        if self._is_private != self._was_private:
            return False
        return has_only_curves == self.source.schema.has_only_curves

    def narrow_draft(self) -> dict[str, Any]:
        """Return the source's draft with only the chosen columns, and without the settings of its earlier analysis."""
        schema = self.source.schema
        draft = deepcopy(self.source.draft)
        table = draft["table"]
        self._apply_labels(table)
        if self.kind == AS_DRAFTED:
            criteria = parse_criteria(schema, self.read_scope().include or ())
            table["include"] = {name: criterion.model_dump(mode="json") for name, criterion in criteria.items()}
            return draft

        for name in ("include", "baseline", "per_site", *ADDITIONS, *schema.sections):
            table.pop(name, None)
        if self.is_drafted_kind and self.kind == "baseline" and schema.baseline is not None:
            table["baseline"] = {}  # an empty section asks for means without groups
        if schema.sections:  # the model's own section, such as [table.glm], was removed above; the default needs none
            table["model"] = DEFAULT_MODEL
        if self.validated is not None:
            # The study keeps the validated model's inclusion criteria, so it needs their columns too.
            model_columns = self.validated.model_dump(mode="json")["columns"]
            criteria_columns = {name: model_columns[name] for name in self.validated.include}
            table["columns"] = criteria_columns | table["columns"]

        validates_event = self.kind == "validation" and self._read("validated") in (SCORE, COLUMN)
        if self.kind in {"odds", "survival", "prediction"} or validates_event:
            drop_missing_level(table["columns"][self._read_outcome()])
        kept_columns = self._list_kept_columns(list(table["columns"]))
        if self.kind in {"odds", "survival", "prediction"}:
            set_target(table, self._read_outcome())
        elif self.kind == "baseline" and table["target"] not in kept_columns:
            set_target(table, self._find_target(kept_columns))
        if MODELS[self.model].is_descriptive and not self.is_drafted_kind:
            table["outcome_required"] = False  # the form names no outcome, so no row is left out for lack of one
        drop_other_columns(table, kept_columns)
        return draft

    def _apply_labels(self, table: dict[str, Any]) -> None:
        """Give a `[table]` the form's noun, labels, units and reference levels. An empty field clears its setting."""
        if "noun" in self.fields:
            table["noun"] = self._read("noun") or None
        for position, name in enumerate(self.source.schema.columns):
            column = table["columns"][name]
            for setting in ("label", "unit"):
                if f"{setting}-{position}" in self.fields:
                    column[setting] = self._read(f"{setting}-{position}") or None
            if f"reference-{position}" in self.fields:
                levels = {str(index): level for index, level in enumerate(column.get("levels", ()))}
                column["reference"] = levels.get(self._read(f"reference-{position}"))
        form_field_by_setting = {"label": "labels", "unit": "units", "reference": "reference_levels"}  # for errors
        build_table(with_current_table(table, self._is_private), form_field_by_setting)  # only validates the table

    def _list_kept_columns(self, all_columns: list[str]) -> list[str]:
        """Return the columns of the new study's schema.

        A baseline table or a prediction uses every column in its schema, so it keeps only the chosen columns. The other
        kinds name the columns that they use, and keep `all_columns`.
        """
        criteria_columns = list(self._read_criteria())
        if self.kind == "baseline":
            columns = [*self._read_columns("described"), *criteria_columns]
            group = self._read_column("by")
            if group:
                columns.append(group)
            if len(set(columns)) < 2:  # every schema needs a target and one other column
                raise RequestError("described", "tick at least two columns")
            return columns
        if self.kind != "prediction":
            return all_columns
        outcome = self._read_outcome()
        inputs = self._read_inputs()
        unticked = [name for name in criteria_columns if name not in (outcome, *inputs)]
        if unticked:
            raise RequestError("inputs", f"tick {unticked[0]!r} too: a prediction reads every column with a criterion")
        return [outcome, *inputs]

    def _find_target(self, candidates: list[str]) -> str:
        """Return a column to name as `target`. Every schema needs a target, although a baseline table has none."""
        columns = self.source.schema.columns
        for name in candidates:
            if columns[name].kind == "numeric" or len(getattr(columns[name], "levels", ())) > 1:
                return name
        raise RequestError("described", "tick a number or a category too")

    def _read_prediction(self) -> dict[str, Any]:
        """Return the options for a prediction's optional terms: `pairs` (interactions) and `site_effects`.

        False turns the terms off, True requires them, and None selects the default. The form can only turn them off.
        """
        options: dict[str, Any] = {"pairs": None}
        follows_draft = self.is_drafted_kind and self._read("method") in ("", self.model)
        if follows_draft and self.source.schema.pairs is True:
            options["pairs"] = True
        for name in ADDITIONS:
            if self._read(f"no_{name}"):
                options[name] = False
        return options

    def _read_odds(self) -> dict[str, Any]:
        """Return a logistic regression's options. The level that is not the event becomes the outcome's reference."""
        name, level = self._read_event()
        column = self.source.schema.columns[name]
        assert isinstance(column, Category), "only a category has events"
        first, second = filter(None, column.levels)
        position = list(self.source.schema.columns).index(name)
        has_reference = column.reference is not None or bool(self._read(f"reference-{position}"))
        # Unless the schema or the form names a reference, the first level is the reference and the second the event.
        is_default = level == second and not has_reference
        other_level = first if level == second else second
        references = [] if is_default else [f"{name}={other_level}"]
        return self._read_terms() | {"family": "binomial", "references": references}

    def _read_survival(self) -> dict[str, Any]:
        time = self._read_column("time")
        if time is None:
            raise RequestError("time", "choose the column with the follow-up time")
        event = "=".join(self._read_event())
        group = self._read_column("by")
        times = {"time": time, "grid": self._read_grid(), "horizon": self._read_number("horizon")}
        return self._read_terms() | times | {"event": event, "group": group}

    def _read_terms(self) -> dict[str, Any]:
        """Return the options that both kinds of regression have: inputs, interactions and the treatment of sites."""
        terms = self._read_inputs()
        main = self._read_column("main")
        if main is not None and not _is_input(main, terms):
            raise RequestError("main_input", f"tick {main!r} among the inputs too", related=["inputs"])

        interactions = []
        for first, second in zip(self.fields.getlist("first"), self.fields.getlist("second"), strict=False):
            if first or second:
                interactions.append(f"{self._find_term_at(first, terms)}:{self._find_term_at(second, terms)}")
        site_effects = None  # chosen automatically
        if self._read("site_effects") != AUTO:
            site_effects = bool(self._read("site_effects"))
        return {
            "inputs": terms or [""],  # "" asks for no inputs
            "main_input": main,
            "interactions": interactions,
            # Reference levels are chosen automatically, unless the source is a regression, whose references are kept.
            "chooses_references": not self.source.schema.is_regression,
            "site_effects": site_effects,
            "per_site": self.is_per_site,
        }

    def _find_term_at(self, position: str, terms: list[str]) -> str:
        """Return the regression term of the column at `position`, such as "age" or "log(age)"."""
        name = self._find_column_at("interactions", position)
        if not _is_input(name, terms):
            raise RequestError("interactions", f"tick {name!r} among the inputs too", related=["inputs"])
        return name if name in terms else f"log({name})"

    def _read_inputs(self) -> list[str]:
        """Return the ticked inputs, without the outcome's columns. In a regression, one may be "log(NAME)"."""
        outcomes: list[str | None] = [self._read_outcome()]
        if self.kind == "survival":
            outcomes.append(self._read_column("time"))
        inputs = [name for name in self._read_columns("inputs") if name not in outcomes]
        if not inputs and self.kind != "survival":  # survival curves need no inputs
            raise RequestError("inputs", "tick at least one besides the outcome")
        if self.kind == "prediction":
            return inputs
        log_scale_columns = self._read_columns("logged")
        for name in log_scale_columns:
            if name not in inputs:
                raise RequestError("inputs", f"{name!r} is no input: tick it too, or untick log({name})")
        return [f"log({name})" if name in log_scale_columns else name for name in inputs]

    def _read_validation(self) -> dict[str, Any]:
        """Return the options for validating an earlier study's model, a published score or a column of predictions."""
        subject = self._read("validated")  # SCORE, COLUMN or an earlier study's name
        horizon = self._read_number("horizon")
        options: dict[str, Any] = {"by": self._read_column("by"), "per_site": self.is_per_site, "horizon": horizon}
        if subject not in (SCORE, COLUMN):
            return options | {"study": subject}
        options["event"] = "=".join(self._read_event())
        options["time"] = self._read_column("time")
        if subject == SCORE:
            return options | {"score": _parse_score(self._read("score"), self.source.schema)}
        if self._read_column("predictions") is None:
            raise RequestError("column", "choose the column with the predictions")
        return options | {"column": self._read_column("predictions")}

    def _read_outcome(self) -> str:
        if self.kind == "prediction":
            target = self._read_column("target")
        else:
            target, _ = self._read_event()
        if target is None:
            raise RequestError("target", "choose one")
        return target

    def _read_event(self) -> tuple[str, str]:
        """Return the outcome's column, and the level that counts as the event."""
        events = list_events(self.source.schema)
        if self._read("event") not in events:
            raise RequestError("event", "choose a category with two levels")
        return events[self._read("event")]

    def _read_criteria(self) -> dict[str, list[tuple[str, str]]]:
        """Return the inclusion criteria by column, such as {"age": [(">=", "18")]}."""
        criteria: dict[str, list[tuple[str, str]]] = {}
        positions = self.fields.getlist("column")
        signs = self.fields.getlist("condition")
        values = self.fields.getlist("value")
        for position, sign, value in zip(positions, signs, values, strict=False):
            value = value.strip()
            if not position and not value:
                continue  # an unused row of the form
            if not position or not value:
                raise RequestError("include", "give each criterion a column and a value, or leave both empty")
            name = self._find_column_at("include", position)
            if isinstance(self.source.schema.columns[name], Numeric) and sign not in {"in", "not in"}:
                value = format_number(parse_number("include", value))
            criteria.setdefault(name, []).append((sign, value))
        return criteria

    def _read_grid(self) -> list[float]:
        return parse_numbers("grid", self._read("grid"))

    def _read_number(self, field: str) -> float | None:
        return parse_positive(field, self._read(field)) if self._read(field) else None

    def _read_column(self, field: str) -> str | None:
        if self._read(field):
            return self._find_column_at(field, self._read(field))
        return None

    def _read_columns(self, field: str) -> list[str]:
        return [self._find_column_at(field, position) for position in self.fields.getlist(field)]

    def _find_column_at(self, field: str, position: str) -> str:
        names = {str(number): name for number, name in enumerate(self.source.schema.columns)}
        if position not in names:
            raise RequestError(field, "choose one of the columns")
        return names[position]

    def _read(self, field: str) -> str:
        return self.fields.get(field, "").strip()


def _is_input(column: str, terms: list[str]) -> bool:
    return column in terms or f"log({column})" in terms


def _parse_score(text: str, schema: Table) -> Score:
    try:
        score = validate(Score, tomllib.loads(text), "the score")
    except tomllib.TOMLDecodeError as error:
        raise RequestError("score", f"expected TOML: {error}") from error
    except SettingsError as error:
        raise RequestError("score", "; ".join(error.problems)) from error
    for name in score.kinds:
        find_column(schema, "score", name)  # raises if the schema lacks the column
    return score
