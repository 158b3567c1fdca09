"""`fedbucket new`."""

import math
import sys
from pathlib import Path
from typing import Any

import click

from fedbucket.learners.proposals.defaults import LARGEST_EPSILON
from fedbucket.learners.proposals.prediction import DEFAULT_MODEL
from fedbucket.learners.proposals.request import Scope
from fedbucket.protocol.settings.tables.models import VALIDATION_EPSILON
from fedbucket.reports.runs.lookup import find_fitted_model
from fedbucket.studies.create import DEFAULT_SITES, MAX_SITES, new_federation
from fedbucket.studies.create.deployed import deployed_federation
from fedbucket.studies.create.protection import DEFAULT_EPSILON
from fedbucket.studies.create.templates import DP_SGD, FULL_BATCH, TEMPLATES
from fedbucket.studies.create.trial_sites import OneTable, SiteData
from fedbucket.studies.propose.preparation import FromFiles, prepare_study
from fedbucket.studies.propose.study_plan import StudyRequest
from fedbucket.tables.formats.progress import show_reading
from fedbucket.ui.cli.brief import echo_lines
from fedbucket.ui.cli.sections import SectionedCommand
from fedbucket.ui.cli.study.new_text import format_table_study, format_task_study
from fedbucket.ui.cli.study.new_weights import WEIGHT_OPTIONS, check_weight_options, create_from_weights
from fedbucket.ui.cli.study.request_options import NAMED_MODELS, REQUEST_CLASSES, RequestOptions
from fedbucket.ui.cli.terminal import TABLE, plain_errors

_FLAGS = {  # maps each field of a request to the flag that sets it, for error messages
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
    "masked": "--secure-aggregation",
}
_EXPECTED_TABLES = "expected tables after --from: fedbucket new NAME --from a.csv b.csv"
_MODEL_OPTIONS = RequestOptions(lambda request_class: request_class.options, _FLAGS)
_DATA = [
    # A click option takes a fixed number of values, so the tables after the first arrive as the argument `others`.
    click.Option(
        ["--from", "first"], type=TABLE, metavar="TABLE…", help="Files, folders or bucket URLs, one per site."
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
]
_PRIVACY = [
    click.Option(
        ["--epsilon"],
        type=click.FloatRange(min=0, min_open=True, max=LARGEST_EPSILON),
        metavar="E",
        help=f"ε for one row or person, at δ = 1e-5.  [default with --from: {DEFAULT_EPSILON:g}; validation: "
        f"{VALIDATION_EPSILON:g}]",
    ),
    click.Option(["--no-privacy"], is_flag=True, help="No differential privacy: exact results."),
    click.Option(
        ["--secure-aggregation/--no-secure-aggregation", "masked"],
        default=None,
        help="Mask the updates.  [default: from three sites on; with --weights, only with --epsilon]",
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
        ["--mechanism"],
        type=click.Choice([FULL_BATCH, DP_SGD]),
        metavar="NAME",
        help=f"With --epsilon: {FULL_BATCH} takes one full-batch step in each of 100 rounds, and the sites share the "
        f"noise. {DP_SGD} needs less computing, and adds more noise.  [default: {FULL_BATCH}]",
    ),
    click.Option(
        ["--sampling-probability"],
        type=click.FloatRange(0, 1, min_open=True),
        metavar="Q",
        help="With --epsilon, also for --protect example: the share of the examples in each step. Less saves "
        "computing, and raises ε if secure aggregation fails.  [default: 1; proposed from 10,000 examples on]",
    ),
    click.Option(
        ["--deployed", "cards"],
        type=click.Path(exists=True, file_okay=False, path_type=Path),
        metavar="CARDS",
        help="Write deployment settings from a folder of site cards (ID.json).",
    ),
]
_SECTIONS = {
    "Data and model": _DATA,
    "Differential privacy": _PRIVACY,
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


@click.command(name="new", cls=SectionedCommand, sections=_SECTIONS, examples=_list_examples())
@click.argument("path", type=click.Path(path_type=Path), metavar="NAME")
@click.argument("others", type=TABLE, nargs=-1, metavar="[TABLE]...")
def command(
    path: Path,
    cards: Path | None,
    template: str | None,
    first: Path | str | None,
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
    **options: Any,
) -> None:
    """Create a study: a prediction, regression, survival analysis or validation.

    The folder NAME is ready to run. The tables after --from are read on this machine to propose a schema. Only a table
    that is divided among sites is copied. For a baseline table (Table 1) or a cohort count, follow with `fedbucket
    statistics`.
    """
    study_kind = _MODEL_OPTIONS.choose(options, model)
    _check_privacy_options(epsilon, no_privacy)
    check_weight_options(click.get_current_context())
    if options.get("weights") is not None:
        create_from_weights(click.get_current_context())
        return

    has_table_options = any([others, site_column, target, task, person, include, labels, units, noun])
    needs_tables = has_table_options or not study_kind.is_default
    if first is None:
        has_privacy_option = epsilon is not None or no_privacy
        _check_options_without_tables(cards, needs_tables, has_privacy_option)
    _check_source_options(click.get_current_context().params)

    # `naming_flags` rewords an error about a request's field, such as `columns`, to name its flag, --input.
    with plain_errors(), study_kind.naming_flags(), show_reading(sys.stderr):
        if first is not None:
            scope = Scope(
                target=target,
                person=person,
                include=include,
                is_private=not no_privacy,
                labels=_parse_column_texts("--label", labels),
                units=_parse_column_texts("--unit", units),
                noun=noun,
                task=task,
            )
            tables = _choose_tables([first, *others], site_column, sites)
            request = study_kind.build_request(scope, find_fitted_model)
            study_request = StudyRequest(analysis=request, scope=scope, masked=masked)
            prepared = prepare_study(FromFiles(path, tables, epsilon), study_request)
            assert prepared.trial is not None, "a study that is prepared from files has a folder to write"
            prepared.trial.write()
            echo_lines(format_table_study(path / "federation.toml", request, prepared.trial, prepared))
        elif cards is not None:
            settings_file = deployed_federation(path, cards)
            echo_lines([f"Created {settings_file}", "next: review and edit it, then send it to the sites"])
        else:
            task_template = TEMPLATES[template] if template else None
            new_federation(
                path, task_template, epsilon, mechanism, sites or DEFAULT_SITES, options.get("sampling_probability")
            )
            echo_lines(format_task_study(path / "federation.toml", task_template))


def _check_privacy_options(epsilon: float | None, no_privacy: bool) -> None:
    if epsilon is None:
        return
    if no_privacy or not math.isfinite(epsilon):
        raise click.UsageError("expected either --epsilon with a number, or --no-privacy")


def _check_options_without_tables(cards: Path | None, needs_tables: bool, has_privacy_option: bool) -> None:
    """Raise UsageError if a command without --from has an option that needs tables, or that --deployed ignores."""
    has_study_option = needs_tables or has_privacy_option
    if cards is not None and has_study_option:
        raise click.UsageError("--deployed takes no data, model or privacy option: edit the federation.toml it writes")
    if needs_tables:
        raise click.UsageError(_EXPECTED_TABLES)


def _check_source_options(options: dict[str, Any]) -> None:
    """Raise UsageError for an option that does not suit the study's source: --from, --template or --deployed."""
    first_table = options["first"]
    cards = options["cards"]
    mechanism = options["mechanism"]
    given_sources = [source for source in (first_table, cards, options["template"]) if source is not None]
    if len(given_sources) > 1:
        raise click.UsageError("expected one of --from, --template and --deployed")
    creates_task = first_table is None and cards is None
    if mechanism and not creates_task:
        raise click.UsageError("--mechanism applies to a task: leave out --from and --deployed")
    if options["sites"] and cards is not None:
        raise click.UsageError("the cards of --deployed name the sites: leave out --sites")
    if options["masked"] is not None and first_table is None:
        raise click.UsageError("--secure-aggregation and --no-secure-aggregation need --from or --weights")
    can_sample = first_table is None and options["epsilon"] is not None
    if options["sampling_probability"] is not None and not can_sample:
        raise click.UsageError("--sampling-probability needs --epsilon, and a task or --weights instead of --from")
    if mechanism and options["epsilon"] is None:
        raise click.UsageError("--mechanism needs --epsilon")


def _choose_tables(files: list[Path | str], site_column: str | None, sites: int | None) -> SiteData:
    if site_column is None and sites is None:
        return files
    if len(files) > 1:
        raise click.UsageError(f"--site-column and --sites divide one table, got {len(files)}: each is a site already")
    return OneTable(files[0], site_column, sites)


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
