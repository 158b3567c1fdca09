"""Turn the options `--validate` and `--validate-column` into the table settings of a validation study.

The predictions to validate come from a fitted model, a published risk score or a column. The settings are proposed
either from the sites' files, or from a schema that a consortium has agreed on.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, ClassVar, Self

from fedbucket.learners.prediction.table_model import TableModel
from fedbucket.protocol.errors import RequestError, TaskError
from fedbucket.protocol.settings import Table, read_settings_file
from fedbucket.protocol.settings.tables.models import VALIDATION_EPSILON
from fedbucket.protocol.settings.tables.validation import Score
from fedbucket.table_models.proposals.options import FindModel, Option
from fedbucket.table_models.proposals.prediction import DEFAULT_MODEL
from fedbucket.table_models.proposals.request import ModelRequest, Scope
from fedbucket.table_models.proposals.schema import find_column, retarget
from fedbucket.table_models.validation.file_checks import ExclusionCounts, Remark
from fedbucket.table_models.validation.kind import MODEL_FILE
from fedbucket.table_models.validation.predictions import load_model
from fedbucket.table_models.validation.specification import (
    SHARED_SETTINGS,
    ValidationSpecification,
    table_for_model,
    table_for_predictions,
)
from fedbucket.tables.blocks.streaming import stream_rows
from fedbucket.tables.dictionaries.entries import Dictionary
from fedbucket.tables.dictionaries.proposal import (
    find_entry,
    find_survival_event,
    find_target,
    propose_schema,
    read_as_category,
    read_as_number,
)
from fedbucket.tables.formats.normalising import match_name
from fedbucket.tables.rows.inclusion import parse_criteria
from fedbucket.tables.schema.proposal import SchemaProposal, merge_doubts, propose
from fedbucket.tables.schema.sites import Sites
from fedbucket.wording import join_first_few

_MAX_LISTED_COLUMNS = 12  # in the error about a missing column
_FIGURE_OPTIONS = (
    Option("--horizon", "horizon", "Survival: the time up to which the risk is predicted.", "TIME", float, above=0),
    Option(
        "--threshold",
        "thresholds",
        "A risk at or above which a row counts as positive, for sensitivity and specificity. Repeatable.  "
        "[default: 0.1, 0.2, 0.5]",
        "RISK",
        float,
        is_repeatable=True,
        above=0,
        below=1,
    ),
    Option("--by", "by", "Also give the figures for each level of this category (subgroups).", "COLUMN"),
    Option(
        "--per-site/--no-per-site",
        "per_site",
        "Publish each site's own figures, without secure aggregation.  [default: on]",
        type=bool,
    ),
)


@dataclass(frozen=True)
class ValidationRequest(ValidationSpecification, ModelRequest):
    """A request to measure how well given predictions fit. `ValidationSpecification` describes the fields.

    `options` are for `fedbucket new`, and `study_options` for `fedbucket start`. The inherited `kinds` maps each column
    that `score`, `column` or `time` names to its required kind, "numeric" or "category".
    """

    title: ClassVar[str] = "External validation (AUC, calibration) of a model or a risk score"
    options: ClassVar[Sequence[Option]] = (
        Option(
            "--validate",
            "model",
            "Fit nothing, and validate a run, a model file, or a published score in a .toml file.",
            "MODEL",
            selects="validation",
        ),
        Option("--validate-column", "column", "Validate the predictions in a column.", "COLUMN", selects="validation"),
        Option("--event", "event", "The outcome whose risk a score or a column gives.", "COLUMN[=LEVEL]"),
        Option("--time", "time", "Survival: the follow-up time, for a score or a column.", "COLUMN"),
        *_FIGURE_OPTIONS,
    )
    study_options: ClassVar[Sequence[Option]] = (
        Option(
            "--validate",
            "study",
            f"Validate a finished study's model at every member, at ε = {VALIDATION_EPSILON:g}.",
            "STUDY",
            selects="validation",
            names_study=True,
        ),
        *_FIGURE_OPTIONS,
    )
    examples: ClassVar[Mapping[str, str]] = {"Validate a published risk score": "--validate score.toml --target died"}

    @classmethod
    def from_options(cls, model: str | None, values: Mapping[str, Any], find_model: FindModel) -> Self:
        """Build the request, and load the score or model that `values["model"]` or `values["study"]` names."""
        fields = dict(values)
        source = fields.pop("model", None)
        study = fields.pop("study", None)
        if source is not None and "column" in fields:
            raise RequestError("column", "expected either a column, or a model or score", related=["model"])
        if source is not None and Path(source).suffix.lower() == ".toml":
            fields["score"] = read_settings_file(Score, Path(source))
        elif source is not None:
            fields["model"], fields["trained_at"] = find_model(source)
        elif study is not None:
            fields["model"], fields["trained_at"] = find_model(study)
        return cls(**fields)

    @property
    def files(self) -> dict[str, bytes]:
        if self.model is None:
            return {}
        return {MODEL_FILE: self.model}

    def check(self, scope: Scope) -> None:
        sources = [source for source in (self.model, self.score, self.column) if source is not None]
        if len(sources) != 1:
            raise RequestError("model", "expected exactly one of a model, a score and a column")
        if self.model is not None:
            for field, value in {"target": scope.target, "time": self.time, "event": self.event}.items():
                if value:
                    raise RequestError(field, "leave it out: a model file names its outcome")
        elif self.time or self.horizon:
            for field, setting in {"time": self.time, "event": self.event, "horizon": self.horizon}.items():
                if not setting:
                    raise RequestError(field, "is missing: a survival prediction needs a time, an event and a horizon")

    @property
    def names_outcome(self) -> bool:
        return True

    def list_variables(self, names: Collection[str]) -> list[str | None]:
        model_columns = load_model(self.model).table.columns if self.model is not None else ()
        return [self.by, *self.kinds, *model_columns]

    def propose_from_files(self, sites: Sites, scope: Scope) -> SchemaProposal:
        return propose_validation(sites, scope.target, scope.person, self, scope.include or (), scope.is_private)

    def propose_from_schema(self, schema: Table, scope: Scope) -> Table:
        """Return the validation's table on the columns of an agreed schema, without reading any data."""
        request = self.matched_with(schema.columns)
        prediction_columns = request.kinds.keys()
        criteria_columns = schema.include.keys()
        used_columns = {*prediction_columns, *criteria_columns}
        if request.by:
            used_columns.add(request.by)
        if request.model is not None:
            columns = {
                name: column.model_dump(mode="json") for name, column in schema.columns.items() if name in used_columns
            }
            table = table_for_model(request, scope.is_private, columns)
            criteria = table.include | schema.include  # the schema overrides the model only on the same column
            return table.model_copy(update={"include": criteria, "person": table.person or schema.person})

        field_for_errors = "event" if request.event else "target"
        target = find_column(schema, field_for_errors, request.choose_target(scope.target) or schema.target)
        retargeted = retarget(schema, "validation", target, protected_columns=used_columns)
        # Keep only the settings that do not depend on the kind of model, such as the target and the criteria.
        content = {name: value for name, value in retargeted.items() if name in SHARED_SETTINGS}
        content["columns"] = {
            name: column for name, column in retargeted["columns"].items() if name in {target, *used_columns}
        }
        # `learned` names the columns whose range or levels came from a client's data.
        content["learned"] = [name for name in schema.learned if name in content["columns"]]
        return table_for_predictions(request, content)

    def propose_from_dictionary(self, dictionary: Dictionary, scope: Scope) -> SchemaProposal:
        request = self.matched_with(dictionary.names)
        field = "column" if request.column else "model"
        if request.model is not None:
            for name in load_model(request.model).table.columns:
                find_entry(dictionary, field, name)
        for name, kind in request.kinds.items():
            dictionary = (read_as_category if kind == "category" else read_as_number)(dictionary, field, name)
        if request.by:
            dictionary = read_as_category(dictionary, "by", request.by)
        outcome = find_target(dictionary, request.choose_target(scope.target))
        if outcome.name == request.column:
            raise RequestError("target", f"is missing: name the outcome that {request.column!r} predicts")
        _, _, level = (request.event or "").partition("=")
        event = scope.event_level
        if level or request.time:
            event = find_survival_event(outcome, level or None)
            request = replace(request, event=f"{outcome.name}={event}")
        proposal = propose_schema(dictionary, outcome.name, event)
        schema = proposal.table.model_copy(update={"include": parse_criteria(proposal.table, scope.include or ())})
        table = request.propose_from_schema(schema, replace(scope, target=outcome.name))
        notices = () if request.model is not None else proposal.notices  # a model brings its own classes
        return replace(proposal, table=table, ignored={}, notices=notices)

    @classmethod
    def suggest_purpose(cls, study: str) -> str:
        return f"Validate the model of {study} at every member"


def propose_validation(
    sites: Sites,
    target: str | None,
    person: str | None,
    request: ValidationRequest,
    include: Sequence[str],
    is_private: bool,
) -> SchemaProposal:
    """Propose a validation's table settings from the sites' files.

    Args:
        target: the outcome's column. A model file or `request.event` overrides it.
        person: the column that identifies a person.
        include: inclusion criteria, each of which starts with a column's name. Those columns are kept.

    Raises:
        TaskError, SettingsError: the options do not fit the files.
    """
    names = sites.names
    target = request.choose_target(target)
    request = request.matched_with(names)
    if target is None and request.column == names[-1]:  # the target would default to this last column
        raise RequestError("target", f"is missing: name the outcome that {request.column!r} predicts")
    _require_columns(sites, request)

    categories = [name for name, kind in request.kinds.items() if kind == "category"]
    if request.by:
        categories.append(request.by)
    if target:
        target = match_name(target, names)
    # Propose an ordinary prediction study to detect the columns' settings. Its model is then discarded.
    proposal = propose(sites, target, DEFAULT_MODEL, person, categories)
    content = proposal.table.model_dump(mode="json", include=SHARED_SETTINGS)
    criteria_columns = []
    for condition in include:
        criteria_columns += [name for name in names if condition.startswith(name)]
    used_columns = {content["target"], request.by, *request.kinds, *criteria_columns}
    columns = {name: column for name, column in content["columns"].items() if name in used_columns}

    if request.model is not None:
        table = table_for_model(request, is_private, columns)
        rare_levels = {}  # the model file fixes the levels of its columns
        # Adopt the files' person column if the model names none. A schema of version 1 cannot have such a column.
        if table.version > 1 and table.person is None:
            table = table.model_copy(update={"person": proposal.table.person})
    else:
        numbers = {name: sites.describe_number(name) for name, kind in request.kinds.items() if kind == "numeric"}
        table = table_for_predictions(request, content | {"columns": columns | numbers})
        rare_levels = {name: count for name, count in proposal.rare_levels.items() if name in table.columns}

    doubtful = {name: doubt for name, doubt in proposal.doubtful.items() if name in table.columns}
    model = None if request.model is None else load_model(request.model)
    doubtful = merge_doubts(_check_files(sites, table, model, is_private), doubtful)
    return replace(proposal, table=table, ignored={}, rare_levels=rare_levels, doubtful=doubtful)


def _require_columns(sites: Sites, request: ValidationSpecification) -> None:
    required = list(request.kinds)
    if request.by:
        required.append(request.by)
    if request.model is not None:
        required += load_model(request.model).table.columns
    for name in required:
        if match_name(name, sites.names) not in sites.names:
            examples = ", ".join(sites.names[:_MAX_LISTED_COLUMNS])
            raise TaskError(f"{sites.labels[0]}: expected a column {name!r} in every file, got {examples}")


def _check_files(sites: Sites, table: Table, model: TableModel | None, is_private: bool) -> dict[str, str]:
    """Check each file separately, and return the remarks by column.

    Raises:
        TaskError: in every file, a score or a column gives no usable prediction for most of the rows.
    """
    counts_by_file = [ExclusionCounts(table, model, is_private) for _ in sites.files]
    for counts, source in zip(counts_by_file, sites.sources, strict=True):
        for rows in stream_rows(source, table):
            counts.add(rows)

    total_rows = sum(counts.rows for counts in counts_by_file)
    incomplete_rows = total_rows - sum(counts.complete for counts in counts_by_file)
    nonempty_files = [counts for counts in counts_by_file if counts.rows > 0]
    has_usable_file = any(counts.complete >= counts.rows / 2 for counts in nonempty_files)
    if model is None and incomplete_rows > 0 and not has_usable_file:
        expected = "a risk from 0 to 1" if table.classes else "a predicted value"
        raise TaskError(
            f"{incomplete_rows} of {total_rows} rows lack {expected}: a value is missing, or the predictions "
            "are on another scale. Divide percentages by 100, and check the score's link"
        )

    files_by_remark: dict[Remark, list[str]] = {}
    for file, counts in zip(sites.labels, counts_by_file, strict=True):
        for remark in counts.list_remarks():
            files_by_remark.setdefault(remark, []).append(file)
    remarks: dict[str, list[str]] = {}
    for (column, text), files in files_by_remark.items():
        remarks.setdefault(column, []).append(f"in {join_first_few(files)} {text}")
    return {column: "; ".join(texts) for column, texts in remarks.items()}
