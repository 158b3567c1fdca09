"""The console pages on which a member gets a model's predictions for an uploaded table or one typed row (a *case*).

The rows exist only while their request is answered.
"""

import csv
import io
import re
from base64 import b64encode
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import Any

from flask import Blueprint, abort, request, url_for

from fedbucket.client.data import client_source
from fedbucket.files import private_scratch
from fedbucket.learners.prediction.hidden_ranges import is_hidden
from fedbucket.learners.prediction.input_check import InputCheck
from fedbucket.learners.prediction.table_model import TableModel
from fedbucket.learners.results.names import Names
from fedbucket.learners.results.rounding import decimals_for
from fedbucket.learners.results.study import StudyResult
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import FedbucketError, NotFound, RequestError, TaskError
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings import Category, FederationSettings, Numeric, read_client
from fedbucket.protocol.settings.file_format import FileFormat
from fedbucket.protocol.settings.tables.cohort import describe_criteria
from fedbucket.reports.runs.client_buckets import read_client_for
from fedbucket.reports.runs.lookup import model_file
from fedbucket.reports.runs.own_ranges import measure_own_ranges
from fedbucket.reports.runs.table_models import find_table_model, read_file_model
from fedbucket.table_models.use.scoring import write_predictions
from fedbucket.tables.formats.sources import Source, with_reading
from fedbucket.tables.rows.columns import parse_block
from fedbucket.tables.rows.parsing import read_blocks_to_score
from fedbucket.ui.console.case import CaseResult, describe_accuracy, describe_outcome, present_case
from fedbucket.ui.console.mistakes import describe_mistake
from fedbucket.ui.console.pages import (
    TOO_LARGE,
    UPLOAD_LIMIT,
    UPLOAD_MEGABYTES,
    UPLOAD_ROWS,
    current_party,
    read_field,
    render,
)
from fedbucket.ui.console.personalization import locate_own_model, warn_of_own_model
from fedbucket.ui.console.study import explain_no_scoring
from fedbucket.ui.console.surveys import list_own_studies
from fedbucket.ui.console.typed_numbers import format_number, parse_number, parse_positive
from fedbucket.ui.console.upload_format import list_format_fields, open_upload
from fedbucket.ui.console.upload_limits import Predictions
from fedbucket.ui.console.uploads import open_scratch_file

pages = Blueprint("scoring", __name__)

_PREVIEW_ROWS = 10
_OUT_OF_RANGE_CHECKBOX = "the box “Score it even if most of a column is out of range”"
_CASE_FORMAT = FileFormat(encoding="utf-8", separator=",", decimal=".")


@pages.get("/studies/<name>/score")
def forms(name: str) -> str:
    """Show the upload form, and a form with one field per input of the model."""
    return _render_forms(name, _open_model(name))


@pages.post("/studies/<name>/score/table")
def score_table(name: str) -> str | tuple[str, int]:
    """Score an uploaded table, as `fedbucket predict` does."""
    model = _open_model(name)
    upload = request.files.get("table")
    if upload is None or not upload.filename:
        return _render_forms(name, model, "Choose a file."), 422
    copied_columns = [read_field("keep")] if read_field("keep") else []  # such as an id, beside each prediction
    file_name = "upload" + _read_suffixes(upload.filename)
    with private_scratch(_find_scratch()) as scratch, open_scratch_file(scratch, file_name) as path:
        upload.save(path)
        if path.stat().st_size > UPLOAD_LIMIT:
            abort(413)
        try:
            rows, notes = open_upload(path, model)
            model = _at_horizon(model, scratch)
            predictions, check = _score(model, rows, copied_columns)
            if not read_field("allow_out_of_range"):
                check.require_matching_values(str(path), _OUT_OF_RANGE_CHECKBOX)
        except (FedbucketError, ValueError) as error:
            return _render_forms(name, model, describe_mistake(error).replace(str(path), upload.filename)), 422
    return _render_scores(name, model, predictions, check, notes)


@pages.post("/studies/<name>/score/case")
def score_case(name: str) -> str | tuple[str, int]:
    """Score the typed case as a table of one row, and show its risk beside the form."""
    model = _open_model(name)
    try:
        case = _read_case(model, _read_names(name))
    except RequestError as error:
        return _render_forms(name, model, str(error)), 422
    if not any(case.values()):
        return _render_forms(name, model, "Every field of the case is empty: fill in at least one."), 422
    with private_scratch(_find_scratch()) as scratch, open_scratch_file(scratch, "case.csv") as path:
        with path.open("w", encoding="utf-8", newline="") as file:
            csv.writer(file, quoting=csv.QUOTE_ALL).writerows([case.keys(), case.values()])
        try:
            return _render_case(name, _at_horizon(model, scratch), case, Source.of(path, _CASE_FORMAT))
        except (FedbucketError, ValueError) as error:
            return _render_forms(name, model, describe_mistake(error).replace(str(path), "The case")), 422


def _read_suffixes(file_name: str) -> str:
    """Return up to two short, alphanumeric suffixes, such as ".csv.gz", by which the readers detect the format."""
    ending = file_name[-20:]  # enough for two suffixes
    match = re.search(r"(\.[A-Za-z0-9]{1,8}){0,2}\Z", ending)
    return match[0] if match else ""


def _open_model(name: str) -> TableModel:
    """Return a study's global or personalised model at this site."""
    party = current_party()
    settings = read_settings(party.open_study(name), name)
    reason = explain_no_scoring(settings)
    if reason:
        raise TaskError(reason)
    model = _open_own_model(settings) if _wants_own_model() else find_table_model(party.source, name)
    model.require_fitted(name)
    model = model.at_site(read_client(party.client_file).id)  # applies this site's effect, if the model has one
    own_ranges = party.kept.find(dict, settings.sha256) or measure_own_ranges(model, party.client_file)
    party.kept.put(settings.sha256, own_ranges)  # so that the table is read only once
    return replace(model, own_ranges=own_ranges)


def _wants_own_model() -> bool:
    """Return whether the request asks for the site's personalised model instead of the study's model."""
    return request.values.get("model") == "own"


def _open_own_model(settings: FederationSettings) -> TableModel:
    file = locate_own_model(settings.name)
    if not file.is_file():
        raise NotFound(f"There is no personalised model of {settings.name} yet. Choose Personalise on its page.")
    model = read_file_model(file)
    return replace(model, notices=(*warn_of_own_model(settings, file.read_bytes()), *model.notices))


def _read_case(model: TableModel, names: Names) -> dict[str, str]:
    """Return the typed cells by column, with a point in each number; raises RequestError.

    The form refers to columns and levels by position, because escaping their names for a page can alter them.
    """
    case = {}
    for index, (name, column) in enumerate(model.table.features.items()):
        cell = read_field(f"input{index}")
        if isinstance(column, Category) and cell:
            levels = {str(position): level for position, level in enumerate(column.levels)}
            if cell not in levels:
                abort(400, f"Choose a value of {name}.")
            cell = levels[cell]
        elif isinstance(column, Numeric) and cell:
            cell = f"{parse_number(names.label(name), cell):.15g}"
        case[name] = cell
    return case


def _at_horizon(model: TableModel, scratch: Path) -> TableModel:
    """Return a survival model that predicts the risk up to the form's horizon; without a horizon, `model` itself.

    A model that was fitted without DP needs the member's own table for its baseline hazard.
    """
    horizon = _read_horizon()
    if horizon is None:
        return model
    path = current_party().client_file
    client = read_client_for(path, model.federation)
    baseline_rows = None
    if model.needs_own_rows:
        baseline_rows = client_source(path.resolve().parent, client, scratch / "own")
    return model.at_horizon(horizon, baseline_rows)


def _read_horizon() -> float | None:
    return parse_positive("horizon", read_field("horizon")) if read_field("horizon") else None


def _describe_horizon(model: TableModel, names: Names) -> str | None:
    """Return the time up to which a survival model's risks apply, such as "months = 36"; None for other predictions."""
    horizon = _read_horizon() if model.prediction_name == "risk" else None
    if horizon is None or model.table.survival is None:
        return None
    time = model.table.survival.time
    return f"{names.phrase(time)} = {horizon:.15g} {names.unit(time) or ''}".rstrip()


def _score(model: TableModel, rows: Source, keep: list[str]) -> tuple[str, InputCheck]:
    """Return the predictions as CSV text with the columns `keep` copied in, and the check of the input values."""
    horizon = _read_horizon()
    survival = model.table.survival
    predictions = Predictions((survival.time, f"{horizon:.15g}") if survival and horizon else None)
    check = write_predictions(model, rows, keep, predictions)
    return predictions.getvalue(), check


def _render_case(name: str, model: TableModel, case: dict[str, str], source: Source) -> str:
    source = with_reading(source, model.reading_version)
    predictions, check = _score(model, source, keep=[])
    (only_block,) = read_blocks_to_score(source, model.table, verbatim=[])  # the case is its only row
    input_cells, _kept_cells = only_block
    row = parse_block(model.table.features, input_cells)
    outputs_by_row = model.score_parsed(row, model.start_input_check())
    outputs = outputs_by_row[0].tolist()
    names = _read_names(name)
    case_result = present_case(model, names, case, outputs, model.explain_row(row), _describe_horizon(model, names))
    encoded = b64encode(predictions.encode()).decode()  # for the page's download link
    return _render_forms(name, model, case_result=case_result, warnings=check.list_notes(), encoded=encoded)


def _read_names(name: str) -> Names:
    return Names(read_settings(current_party().open_study(name), name))


def _find_known_ranges(model: TableModel) -> dict[str, tuple[float, float]]:
    """Return the ranges to show beside the inputs."""
    ranges = {name: ends for name, ends in model.known_ranges.items() if not is_hidden(*ends)}
    return {name: _round_range(*ends) for name, ends in ranges.items()} | dict(model.own_ranges)


def _round_range(low: float, high: float) -> tuple[float, float]:
    """Round a range to two digits of its width, because a learned range's further digits are noise."""
    if low == high:
        return low, high
    decimals = decimals_for(high - low, digits=2)
    return round(low, decimals) + 0.0, round(high, decimals) + 0.0  # adding 0 turns −0.0 into 0.0


def _find_validations(name: str) -> dict[str, StudyResult]:
    """Return the results of the studies that have validated exactly this study's model, by their names."""
    party = current_party()
    digest = sha256(model_file(party.source, name))
    results = {}
    for details in list_own_studies(party):
        table = details.settings.table if details.settings else None
        pinned = table.validation.model if table and table.validation else None
        if pinned and pinned.sha256 == digest and details.findings and details.findings.answer:
            results[details.study.federation] = details.findings
    return results


def _render_forms(
    name: str, model: TableModel, error: str | None = None, case_result: CaseResult | None = None, **values: Any
) -> str:
    names = _read_names(name)
    survival = model.table.survival
    validations = _find_validations(name)
    return render(
        "score.html",
        name=name,
        address=_locate_forms(name),
        model=model,
        format_fields=list_format_fields(model.table),
        default_horizon=format_number(survival.horizon or survival.grid[-1]) if survival else None,
        has_own_format=read_client_for(current_party().client_file, name).file not in (None, FileFormat()),
        ranges=_find_known_ranges(model),
        limit=UPLOAD_LIMIT,
        megabytes=UPLOAD_MEGABYTES,
        most_rows=UPLOAD_ROWS,
        too_large=TOO_LARGE,
        error=error,
        is_own=_wants_own_model(),
        has_own_model=locate_own_model(name).is_file(),
        names=names,
        outcome=describe_outcome(model, names),
        criteria=describe_criteria(model.table.include),
        result=case_result,
        trust=describe_accuracy(model, names, case_result, is_validated=bool(validations)),
        validations=validations,
        **values,
    )


def _render_scores(name: str, model: TableModel, predictions: str, check: InputCheck, notes: list[str]) -> str:
    """Return a page with the first rows of the CSV text `predictions`, and all of it embedded as a download."""
    reader = csv.reader(io.StringIO(predictions, newline=""))
    head = next(reader)
    names = _read_names(name)
    horizon = _describe_horizon(model, names)
    # Each row ends with the classes' probabilities, with a risk and its horizon, or with one value.
    output_count = len(model.classes) or (2 if horizon else 1)
    preview = []
    for row in islice(reader, _PREVIEW_ROWS):
        leading_cells = row[:-output_count]
        outputs = row[-output_count:]
        rounded_outputs = [f"{float(cell):.6g}" if cell else "" for cell in outputs]
        preview.append(leading_cells + rounded_outputs)
    if check.site_column:
        notes = [*notes, f"Each row is predicted for its site in the column {check.site_column!r}."]
    return render(
        "scores.html",
        name=name,
        address=_locate_forms(name),
        model=model,
        outcome=describe_outcome(model, names),
        horizon=horizon,
        is_own=_wants_own_model(),
        head=head,
        rows=preview,
        count=check.rows - check.blank_rows,
        warnings=[*notes, *model.warnings, *check.list_notes(), *check.summarise_usual()],
        encoded=b64encode(predictions.encode()).decode(),
    )


def _locate_forms(name: str) -> str:
    """Return the address of a page with predictions. It shows the empty forms, because no row is kept."""
    return url_for("scoring.forms", name=name, model="own" if _wants_own_model() else None)


def _find_scratch() -> str | None:
    """Return the folder for temporary files that a member's client.toml names, if any."""
    return read_client(current_party().client_file).scratch
