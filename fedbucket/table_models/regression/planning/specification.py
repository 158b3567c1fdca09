"""The user's specification of a regression, and its translation into a `[table]`. No data are read.

A table's *content* is its settings as a dict, before validation. Its *section* is `[table.glm]` or `[table.survival]`.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Self

from fedbucket.protocol.errors import RequestError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import Table, validate
from fedbucket.protocol.settings.current_methods import with_current_table
from fedbucket.protocol.settings.tables.regression import (
    Glm,
    Survival,
    source_column,
)
from fedbucket.table_models.proposals.schema import build_table
from fedbucket.tables.formats.cells import cell_to_level
from fedbucket.tables.rows.inclusion import parse_criteria, with_criteria
from fedbucket.tables.schema.column_options import match_leading_name, match_term, split_level
from fedbucket.tables.schema.levels import require_event

_SINGLE_LEVEL_REASON = "has only one listed level, so there is nothing to compare it with"
_SETTINGS_WITHOUT_REQUEST_FIELD = ("version", "ties")
_SECTION_SETTINGS = (*Glm.model_fields, *Survival.model_fields)
FIELDS = {name: name for name in _SECTION_SETTINGS if name not in _SETTINGS_WITHOUT_REQUEST_FIELD}
FIELDS |= {"reference": "references", "range": "bounds"}
"""Maps each setting of `[table]` to the request's field that sets it, so that errors can name that field."""


@dataclass(frozen=True)
class RegressionSpecification:
    """A generalised linear model or, with `time` and `event`, a survival model.

    Attributes:
        event: a survival model's event column, as COLUMN, or as COLUMN=LEVEL to name the level that is the event.
        interactions: the pairs of inputs whose product is a term, each as FIRST:SECOND.
        references: the reference levels of categories, each as COLUMN=LEVEL.
        inputs: the inputs that get coefficients, each as COLUMN or log(COLUMN). An empty sequence selects all columns,
            and [""] selects none.
        bounds: the agreed range of a numeric response.
        private: False turns differential privacy off, even if `Scope.is_private` is True.
        site_effects: whether each site gets an intercept. None means yes, for whichever sites the study will have.
        per_site: whether to also report each site's own estimate for the main input. It needs a study without
            differential privacy.
        horizon: the time at which the main result reports the probability of survival.
        steps: the maximum number of time points in `grid`. It overrides the choice based on the number of events.
        grid: the times at which survival curves are estimated; empty takes them from the files or the schema.
        main_input: the input of primary interest, which the results report first. It does not affect the fit.
        chooses_references: whether to choose a reference level for each category that has none: a natural baseline,
            such as "no", or else a frequent level.
    """

    family: str | None = None
    exposure: str | None = None
    time: str | None = None
    event: str | None = None
    group: str | None = None
    interactions: Sequence[str] = ()
    references: Sequence[str] = ()
    inputs: Sequence[str] = ()
    ridge: float = 0.0
    bounds: tuple[float, float] | None = None
    private: bool = True
    site_effects: bool | None = None
    robust: bool = False
    grid: Sequence[float] = ()
    main_input: str | None = None
    chooses_references: bool = True
    per_site: bool = False
    horizon: float | None = None
    steps: int | None = None

    def matched_with(self, names: Collection[str]) -> Self:
        """Return the specification with its columns spelled as in `names`."""
        columns = {"exposure": self.exposure, "time": self.time, "event": self.event, "group": self.group}
        matched: dict[str, Any] = {field: match_leading_name(text, names) for field, text in columns.items() if text}
        if self.main_input:
            matched["main_input"] = match_term(self.main_input, names)
        return replace(
            self,
            **matched,
            interactions=[match_term(text, names) for text in self.interactions],
            references=[match_leading_name(text, names) for text in self.references],
            inputs=[match_term(text, names) for text in self.inputs],
        )

    def choose_family(self, has_classes: bool) -> str:
        """Return the family of a generalised linear model, for a target with or without classes."""
        if self.family:
            return self.family
        if self.exposure:
            return "poisson"
        return "binomial" if has_classes else "gaussian"


def specify_table(
    content: dict[str, Any],
    ignored: Mapping[str, str],
    specification: RegressionSpecification,
    include: Sequence[str] | None,
) -> tuple[Table, dict[str, str]]:
    """Return the regression's table, and the reason why each unused column is left out; raises RequestError.

    Args:
        content: the settings of a table with the outcome's columns and every possible input. It is changed in place.
        ignored: the columns that are not in `content`, each with the reason why it cannot be an input.
        include: inclusion criteria, whose columns need not be inputs. None keeps the criteria in `content`.
    """
    columns = content["columns"]
    names = {*columns, *ignored}
    if specification.group:
        _require_inputs("group", [specification.group], columns, ignored)

    content["model"] = "survival" if specification.time else "glm"
    if specification.time:
        section = _specify_survival(content, specification, names)
    else:
        section = _specify_glm(content, specification)
    section["ridge"] = specification.ridge
    if specification.robust and not specification.private:  # a private fit has robust errors without this setting
        section["robust"] = True
    content["per_site"] = specification.per_site
    content[content["model"]] = section

    unused = _select_inputs(content, ignored, specification, include)
    section["main_input"] = _find_main_input(specification.main_input, section.get("inputs", ()))
    section["interactions"] = [_split_pair(text, names) for text in specification.interactions]
    for reference in specification.references:
        name, level = split_level(reference, names)
        _require_inputs("references", [name], columns, {**ignored, **unused})
        if level not in columns[name].get("levels", ()):
            level = cell_to_level(level or "")
        columns[name] |= {"reference": level}

    table = build_table(with_current_table(content, specification.private), FIELDS)
    if include is not None:
        table = with_criteria(table, include)
    return table, unused


def warn_of_lost_inputs(specification: RegressionSpecification, unused: Mapping[str, str]) -> Iterator[Notice]:
    """Warn of each requested input that `specify_table` has left out, because its other levels are too rare to list."""
    for name in specification.inputs:
        if unused.get(name) == _SINGLE_LEVEL_REASON:
            yield Notice(
                "doubtful-column",
                f"{name!r} is left out, although you named it as an input.",
                "Only one of its levels has enough persons to be published.",
                "If its levels are public, add it to [table.columns] with all of them, and to any list of `inputs`.",
            )


def change_section(table: Table, **changes: Any) -> Table:
    """Return a copy of `table` with `changes` applied to its `glm` or `survival` section; raises RequestError."""
    content = table.model_dump(mode="json")
    content[table.model] |= changes
    return build_table(content, FIELDS)


def _specify_survival(
    content: dict[str, Any], request: RegressionSpecification, names: Collection[str]
) -> dict[str, Any]:
    target, level = split_level(request.event or "", names)
    outcome = content["columns"][content["target"]]
    levels = outcome.get("levels", ())
    labels = outcome.get("level_labels", {})
    if len(levels) != 2:
        raise RequestError("event", f"expected a category with two levels, and {target!r} has {len(levels)}")
    event = require_event(target, levels, labels) if level is None else cell_to_level(level)
    return {"time": request.time, "event": event, "group": request.group, "grid": list(request.grid)}


def _specify_glm(content: dict[str, Any], request: RegressionSpecification) -> dict[str, Any]:
    target = content["columns"][content["target"]]
    family = request.choose_family(has_classes=target["kind"] == "category")
    if family == "binomial" and request.bounds:
        raise RequestError("bounds", "expected the gaussian or the poisson family", related=["family"])
    if family != "binomial" and target["kind"] == "numeric":
        target["range"] = request.bounds or target.get("range")
        if request.private and target["range"] is None:
            problem = (
                f"differential privacy needs public bounds on {content['target']!r}: give them, or turn privacy off"
            )
            raise RequestError("bounds", problem, related=["bounds", "is_private"])
    return {"family": family, "exposure": request.exposure}


def _select_inputs(
    content: dict[str, Any], ignored: Mapping[str, str], request: RegressionSpecification, include: Sequence[str] | None
) -> dict[str, str]:
    """Move the columns that neither an input nor a criterion needs to `ignore`, and return them with the reason.

    By default, every column except the outcomes is an input. The section's setting `inputs` is written only if the
    chosen inputs differ from that default, or if there are none. `content` is changed in place.
    """
    columns = content["columns"]
    section = content[content["model"]]
    # The follow-up time and the exposure are part of the outcome: they get no coefficient.
    outcomes = {content["target"]} | {name for name in (request.time, request.exposure) if name}
    if request.inputs:
        inputs = set(request.inputs) - {""}  # [""] selects no inputs
    else:
        inputs = columns.keys() - outcomes
    if inputs and request.group:  # without inputs, the group only divides the survival curves
        inputs.add(request.group)
    sources = {source_column(name, {*columns, *ignored}) for name in inputs}  # the source of "log(age)" is "age"
    _require_inputs("inputs", sorted(sources), columns, ignored)
    inputs -= outcomes  # a request may list an outcome, which cannot be its own input
    plain_inputs = [name for name in inputs if name in columns]  # without terms such as "log(age)"
    levels_by_input = {name: columns[name].get("levels", ()) for name in plain_inputs}
    single_level_inputs = {name for name, levels in levels_by_input.items() if len(levels) == 1}
    inputs = inputs - single_level_inputs  # a constant has no coefficient to estimate
    sources = sources - single_level_inputs

    if include is None:
        criteria_columns = content.get("include", {})
    else:
        criteria_columns = _list_criteria_columns(content, include)
    needed = {*outcomes, *sources, *criteria_columns, request.group}
    unused = [name for name in columns if name not in needed]
    for name in unused:
        del columns[name]
    content["ignore"] = [*content["ignore"], *unused]
    # "learned" lists the columns whose range or levels were taken from the data.
    content["learned"] = [name for name in content["learned"] if name not in unused]
    if not inputs or inputs != columns.keys() - outcomes:
        section["inputs"] = sorted(inputs)

    reasons = dict.fromkeys(unused, "is not among the chosen inputs")
    return reasons | {name: _SINGLE_LEVEL_REASON for name in unused if name in single_level_inputs}


def _list_criteria_columns(content: Mapping[str, Any], include: Sequence[str]) -> Collection[str]:
    """Return the columns that the inclusion criteria name. The section is still incomplete, so it is not validated."""
    without_section = {name: value for name, value in content.items() if name != content["model"]}
    return parse_criteria(validate(Table, without_section, "the proposed [table]"), include)


def _find_main_input(name: str | None, inputs: Collection[str]) -> str | None:
    """Return the main input's name among `inputs`. For example, "age" becomes "log(age)" if only that is an input."""
    if name not in inputs and f"log({name})" in inputs:
        return f"log({name})"
    return name


def _split_pair(text: str, names: Collection[str]) -> list[str]:
    """Split FIRST:SECOND at the colon that leaves two known inputs. A column's name may itself contain colons."""
    for index, character in enumerate(text):
        if character != ":":
            continue
        pair = [text[:index], text[index + 1 :]]
        if all(source_column(name, names) in names for name in pair):
            return pair
    raise RequestError("interactions", f"expected two columns as FIRST:SECOND, got {text!r}")


def _require_inputs(field: str, names: Sequence[str], columns: Collection[str], ignored: Mapping[str, str]) -> None:
    """Raise RequestError for the request's `field` unless all `names` are among `columns`."""
    for name in names:
        if name not in columns:
            if name in ignored:
                reason = f"it {ignored[name]}"
            else:
                reason = "no such column is in every table"
            if field == "group":
                raise RequestError(field, f"{name!r} cannot group the curves: {reason}. Choose another column, or none")
            raise RequestError(field, f"{name!r} cannot be an input: {reason}")
