"""`fedbucket new`."""

import math
import sys
from pathlib import Path
from typing import Any

import click

from fedbucket.extras import advising_extra
from fedbucket.protocol.file_names import is_system_file
from fedbucket.protocol.settings import FileFormat
from fedbucket.protocol.settings.tables.models import SUM_MODELS, VALIDATION_EPSILON
from fedbucket.reports.runs.lookup import find_fitted_model
from fedbucket.studies.create import DEFAULT_SITES, MAX_SITES, write_task_study
from fedbucket.studies.create.deployed import deployed_federation
from fedbucket.studies.create.dictionary_trial import DEFAULT_ROWS, PlannedSites
from fedbucket.studies.create.methods import StudyOptions
from fedbucket.studies.create.protection import DEFAULT_EPSILON
from fedbucket.studies.create.templates import TEMPLATES
from fedbucket.studies.create.trial_sites import OneTable, SiteData
from fedbucket.studies.members.shared_tables import open_dictionary
from fedbucket.studies.propose.preparation import FromDictionary, FromFiles
from fedbucket.table_models.proposals.defaults import LARGEST_EPSILON
from fedbucket.table_models.proposals.prediction import DEFAULT_MODEL
from fedbucket.table_models.proposals.request import Scope
from fedbucket.tables.formats.progress import show_reading
from fedbucket.tables.formats.sources import Source
from fedbucket.ui.cli.brief import echo_lines
from fedbucket.ui.cli.file_options import SHEET, SKIP_ROW
from fedbucket.ui.cli.new_overview import DESCRIPTION, OVERVIEW
from fedbucket.ui.cli.sections import SectionedCommand
from fedbucket.ui.cli.study.new_questions import prepare_asking
from fedbucket.ui.cli.study.new_text import format_deployed_study, format_table_study, format_task_study
from fedbucket.ui.cli.study.new_training import TRAINING_FLAGS, TRAINING_OPTIONS, parse_clients, read_study_options
from fedbucket.ui.cli.study.new_weights import WEIGHT_OPTIONS, check_weight_options, create_from_weights
from fedbucket.ui.cli.study.request_options import NAMED_MODELS, REQUEST_CLASSES, RequestOptions
from fedbucket.ui.cli.terminal import TABLE, plain_errors

_FLAGS = {  # maps each field of a request to the flag that sets it, for error messages
    "data": "--from",
    "dictionary": "--dictionary FILE",
    "table": "--table",
    "model": "--model",
    "target": "--target",
    "person": "--person",
    "include": "--include",
    "noun": "--noun",
    "sites": "--sites",
    "task": "--task",
    "columns": "--input",
    "site": "--site-column",
    "is_private": "--no-privacy",
    "labels": "--label",
    "units": "--unit",
    "same_units": "--same-unit",
    "missing": "--missing",
    "masked": "--secure-aggregation",
    **TRAINING_FLAGS,
}
_EXPECTED_TABLES = "expected tables after --from: fedbucket new NAME --from a.csv b.csv. Without rows, use --dictionary"
_MODEL_OPTIONS = RequestOptions(lambda request_class: request_class.options, _FLAGS)
_DATA = [
    # A click option takes a fixed number of values, so the tables after the first arrive as the argument `others`.
    click.Option(
        ["--from", "first"],
        type=TABLE,
        multiple=True,
        metavar="TABLE…",
        help="Files, folders or bucket URLs, one per site.",
    ),
    click.Option(
        ["--site-column"], metavar="COLUMN", help="Divide one table by the column that names each row's site."
    ),
    click.Option(
        ["--sites"],
        type=click.IntRange(2, MAX_SITES),
        metavar="N",
        help=f"Divide one table among N sites at random. Without --from: the "
        f"number of sites, by default {DEFAULT_SITES}.",
    ),
    SHEET,
    SKIP_ROW,
    click.Option(
        ["--target"],
        metavar="COLUMN[=LEVEL]",
        help="The outcome, and its event.  [default: `target`, or the last column]",
    ),
    click.Option(
        ["--task"],
        type=click.Choice(["classification", "regression"]),
        metavar="TASK",
        help="classification predicts classes, and regression a number.  [default: by the target]",
    ),
    click.Option(
        ["--model"],
        type=click.Choice(NAMED_MODELS),
        metavar="MODEL",
        help=f"One of {', '.join(NAMED_MODELS)}. glm gives coefficients with confidence intervals, and the others "
        "predict. trees (gradient boosting) have no privacy; logistic, linear and mlp need PyTorch.  "
        f"[default: {DEFAULT_MODEL}]",
    ),
    click.Option(
        ["--include"],
        multiple=True,
        metavar="CONDITION",
        help="An inclusion criterion, such as 'age >= 18' or 'ward in a, b'. Repeatable.",
    ),
    click.Option(
        ["--same-unit", "same_units"],
        multiple=True,
        metavar="COLUMN",
        help="Confirm that all sites use one unit, although their values differ. Repeatable.",
    ),
    click.Option(
        ["--missing"],
        multiple=True,
        metavar="COLUMN=CODES",
        help="All of a column's codes for a missing value, as in age=-9,99, or age= for none. Repeatable.",
    ),
]
_WITHOUT_ROWS = [
    click.Option(
        ["--dictionary"],
        metavar="FILE|URL",
        help="Draft from a codebook, a REDCap data dictionary, a Frictionless Table Schema, an invitation or a study's "
        "settings. With the shared bucket's URL, draft from the members' common columns. --sites or --client give the "
        f"sites, by default {DEFAULT_SITES} of {DEFAULT_ROWS:,} rows.",
    ),
    click.Option(
        ["--table", "label"], metavar="NAME", help="The members' offered table, or a data package's resource."
    ),
    click.Option(["--consortium"], metavar="NAME", help="The consortium, if the bucket holds several."),
]
_PRIVACY = [
    click.Option(
        ["--epsilon"],
        type=click.FloatRange(min=0, min_open=True, max=LARGEST_EPSILON),
        metavar="E",
        help="ε at δ = 1e-5. With --from, it protects one row or person, and otherwise what --protect names.  "
        f"[default: {DEFAULT_EPSILON:g}, or {VALIDATION_EPSILON:g} for a validation. Finished weights, scikit-learn "
        "and --protect client need this option or --no-privacy]",
    ),
    click.Option(
        ["--protect"],
        type=click.Choice(["example", "client"]),
        help="Without --from: whether ε protects one example or a whole site, which needs many sites. With example, "
        "scripts call round.train() or round.submit_gradients().  [default: example; with --weights, client]",
    ),
    click.Option(
        ["--no-privacy"], is_flag=True, help="No differential privacy: exact results. Secure aggregation stays."
    ),
    click.Option(
        ["--secure-aggregation/--no-secure-aggregation", "masked"],
        default=None,
        help="Mask the updates.  [default: from three sites on, except with --deployed]",
    ),
    click.Option(
        ["--person"], metavar="COLUMN", help="The column that identifies a person; '' for none.  [default: detected]"
    ),
]
_LABELS = [
    click.Option(
        ["--label", "labels"], multiple=True, metavar="COLUMN=TEXT", help="What results call a column. Repeatable."
    ),
    click.Option(["--unit", "units"], multiple=True, metavar="COLUMN=TEXT", help="A number's unit. Repeatable."),
    click.Option(["--noun"], metavar="WORD", help="What one row is: patient, or child/children.  [default: row]"),
]
_WITHOUT_TABLES = [
    click.Option(
        ["--template"],
        type=click.Choice(list(TEMPLATES)),
        help="Start from a PyTorch task for images or text, or from scikit-learn.",
    ),
    click.Option(
        ["--client", "clients"],
        multiple=True,
        metavar="ID=EXAMPLES",
        help="A site and its number of examples, which is its weight in the average. With --dictionary: its "
        "rows, or persons. Repeatable.",
    ),
    click.Option(
        ["--deployed", "cards"],
        type=click.Path(exists=True, file_okay=False, path_type=Path),
        metavar="CARDS",
        help="Write deployment settings from a folder of site cards (ID.json). Privacy per example needs --client for "
        "each site.",
    ),
]
_SECTIONS = {
    "Data and model": _DATA,
    "Without any data, instead of --from": _WITHOUT_ROWS,
    "Differential privacy": _PRIVACY,
    "Training": TRAINING_OPTIONS,
    **_MODEL_OPTIONS.sections,
    "Wording of the results, which changes no number": _LABELS,
    "Your own training code, instead of --from": _WITHOUT_TABLES,
    "Your own script at each site": WEIGHT_OPTIONS,
}


def _list_examples() -> dict[str, str]:
    examples = {"Try it on synthetic data": "fedbucket new trial"}
    for request_class in REQUEST_CLASSES:
        class_examples = vars(request_class).get("examples", {})  # without inherited ones
        for purpose, options in class_examples.items():
            examples[purpose] = f"fedbucket new study --from a.csv b.csv {options}"
    return examples


@click.command(
    name="new", cls=SectionedCommand, sections=_SECTIONS, examples=_list_examples(), overview=OVERVIEW, help=DESCRIPTION
)
@click.argument("path", type=click.Path(path_type=Path), metavar="NAME")
@click.argument("others", type=TABLE, nargs=-1, metavar="[TABLE]...")
def command(
    path: Path,
    cards: Path | None,
    template: str | None,
    first: tuple[Path | str, ...],
    others: tuple[Path | str, ...],
    target: str | None,
    model: str | None = None,
    person: str | None = None,
    include: tuple[str, ...] = (),
    epsilon: float | None = None,
    no_privacy: bool = False,
    labels: tuple[str, ...] = (),
    units: tuple[str, ...] = (),
    noun: str | None = None,
    mechanism: str | None = None,
    sites: int | None = None,
    masked: bool | None = None,
    site_column: str | None = None,
    task: str | None = None,
    same_units: tuple[str, ...] = (),
    **options: Any,
) -> None:
    """Create a study. `DESCRIPTION` is its help."""
    study_kind = _MODEL_OPTIONS.choose(options, model)
    _check_privacy_options(epsilon, no_privacy)
    check_weight_options(click.get_current_context())
    if options.get("weights") is not None:
        create_from_weights(click.get_current_context())
        return

    has_table_options = any([others, site_column, target, task, person, include, labels, units, noun, same_units])
    needs_tables = has_table_options or bool(options["missing"]) or not study_kind.is_default
    values = click.get_current_context().params
    _check_source_options(values, needs_tables)
    if not first and (values["sheets"] or values["skip_rows"]):
        raise click.UsageError("--sheet and --skip-row need tables after --from")
    study_options = read_study_options(values)

    # `naming_flags` rewords an error about a request's field, such as `columns`, to name its flag, --input.
    with plain_errors(), advising_extra(_name_run_extra(values)), study_kind.naming_flags(), show_reading(sys.stderr):
        if first or values["dictionary"]:
            scope = Scope(
                target=target,
                person=person,
                include=include,
                is_private=not no_privacy,
                labels=_parse_column_texts("--label", labels),
                units=_parse_column_texts("--unit", units),
                noun=noun,
                task=task,
                same_units=same_units,
                missing=[_parse_codes(text) for text in options["missing"]],
            )
            basis = _choose_basis(values, study_options)
            request = study_kind.build_request(scope, find_fitted_model)
            prepared, request = prepare_asking(basis, request, scope, masked)
            assert prepared.trial is not None, "a study that is prepared from files has a folder to write"
            prepared.trial.write()
            offered_table = basis.dictionary.table if isinstance(basis, FromDictionary) else None
            echo_lines(format_table_study(path / "federation.toml", request, prepared.trial, prepared, offered_table))
        else:
            _create_without_tables(path, values, study_options)


def _choose_basis(values: dict[str, Any], options: StudyOptions) -> FromFiles | FromDictionary:
    """Return the tables of --from, or the columns of --dictionary with the planned sites."""
    if values["first"]:
        files = [*values["first"], *values["others"]]
        if values["sheets"] or values["skip_rows"]:
            declared = FileFormat().with_choices(values["sheets"], values["skip_rows"])
            files = [Source.of(file, declared) for file in files]
        tables = _choose_tables(files, values["site_column"], values["sites"])
        return FromFiles(values["path"], tables, values["epsilon"], options)
    sites = PlannedSites(
        parse_clients(values["clients"], values["sites"]) or None, values["sites"], values["site_column"]
    )
    dictionary = open_dictionary(values["dictionary"], values["label"], values["consortium"])
    return FromDictionary(values["path"], dictionary, sites, values["epsilon"], options)


def _name_run_extra(values: dict[str, Any]) -> str:
    """Return the extra with which the study can be both created and run."""
    if not values["first"] and not values["dictionary"]:
        return TEMPLATES[values["template"]].extra if values["template"] else "local"
    if values["images"] or values["text"]:
        return "encoders"
    return "tables" if values["model"] in (None, *SUM_MODELS) else "local"


def _create_without_tables(path: Path, values: dict[str, Any], options: StudyOptions) -> None:
    examples = parse_clients(values["clients"], values["sites"])
    if values["cards"] is not None:
        file = deployed_federation(path, values["cards"], options, examples)
        echo_lines(format_deployed_study(file, sized_clients=examples))
        return
    template = TEMPLATES.get(values["template"])
    write_task_study(path, template, options, examples or values["sites"] or DEFAULT_SITES)
    echo_lines(format_task_study(path / "federation.toml", template))


def _check_privacy_options(epsilon: float | None, no_privacy: bool) -> None:
    if epsilon is None:
        return
    if no_privacy or not math.isfinite(epsilon):
        raise click.UsageError("expected either --epsilon with a number, or --no-privacy")


def _check_source_options(values: dict[str, Any], needs_tables: bool) -> None:
    """Raise UsageError for an option that does not suit the study's source, such as --from or --template."""
    has_dictionary = bool(values["dictionary"])
    if has_dictionary and (values["first"] or values["others"]):
        raise click.UsageError("expected either one --dictionary, or tables after --from")
    if not has_dictionary and (values["label"] or values["consortium"]):
        raise click.UsageError("--table and --consortium need --dictionary")
    has_tables = bool(values["first"]) or has_dictionary
    has_cards = values["cards"] is not None
    if sum([has_tables, has_cards, values["template"] is not None]) > 1:
        raise click.UsageError("expected one of --from, --template and --deployed, or --dictionary")
    if has_cards and needs_tables:
        raise click.UsageError("--deployed takes no data or model option: edit the federation.toml it writes")
    if has_cards and values["sites"]:
        raise click.UsageError("the cards of --deployed name the sites: leave out --sites")
    if has_cards and values["masked"]:
        raise click.UsageError("--secure-aggregation needs the sites' own keys: add them to the file of --deployed")
    if needs_tables and not has_tables:
        raise click.UsageError(_EXPECTED_TABLES)
    if values["first"] and values["clients"]:
        raise click.UsageError("the tables of --from name the sites: leave out --client")
    if has_tables and values["protect"]:
        raise click.UsageError("with --from, ε protects a row or a person: use --person instead of --protect")


def _choose_tables(files: list[Path | str], site_column: str | None, sites: int | None) -> SiteData:
    files = [file for file in files if not is_system_file(Path(file).name)] or files  # a wildcard may match them
    if site_column is None and sites is None:
        return files
    if len(files) > 1:
        raise click.UsageError(f"--site-column and --sites divide one table, got {len(files)}: each is a site already")
    return OneTable(files[0], site_column, sites)


def _parse_codes(text: str) -> tuple[str, list[str]]:
    column, equals, codes = text.rpartition("=")
    if not equals:
        raise click.UsageError(f"--missing: expected COLUMN=CODES, or COLUMN= for none, got {text!r}")
    return column.strip(), [code.strip() for code in codes.split(",") if code.strip()]


def _parse_column_texts(flag: str, pairs: tuple[str, ...]) -> dict[str, str]:
    """Return the values of an option COLUMN=TEXT by column; raises UsageError."""
    texts: dict[str, str] = {}
    for pair in pairs:
        column, _, text = pair.partition("=")
        column = column.strip()
        text = text.strip()
        if not column or not text:
            raise click.UsageError(f"{flag}: expected COLUMN=TEXT, got {pair!r}")
        if column in texts and texts[column] != text:
            raise click.UsageError(f"{flag}: expected one text for {column!r}, got {texts[column]!r} and {text!r}")
        texts[column] = text
    return texts
