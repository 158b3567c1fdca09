"""`fedbucket start`."""

import math
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import click

from fedbucket.learners.built_in import BUILT_IN
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.origins import Origin
from fedbucket.protocol.errors import RequestError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import read_toml
from fedbucket.protocol.stores import open_store
from fedbucket.protocol.task_files import read_task_files
from fedbucket.studies.members.membership import find_consortium
from fedbucket.studies.propose import proposing
from fedbucket.studies.propose.derivation import read_final_model
from fedbucket.studies.propose.initial_weights import (
    continue_training,
    find_file_origin,
    find_origin,
    list_origin_notices,
)
from fedbucket.studies.propose.preparation import FromDraft, FromSettings, FromStudy, PreparedStudy, prepare_study
from fedbucket.studies.propose.study_plan import StudyRequest
from fedbucket.table_models.proposals.request import Scope
from fedbucket.tables.formats.progress import show_reading
from fedbucket.ui.cli.brief import echo_lines, format_list, format_notices
from fedbucket.ui.cli.changes import parse_change
from fedbucket.ui.cli.naming import default_to_deployed_bucket
from fedbucket.ui.cli.sections import SectionedCommand
from fedbucket.ui.cli.study.request_options import RequestOptions
from fedbucket.ui.cli.study.start_text import (
    format_details,
    format_digests,
    format_disclosures,
    format_next_steps,
    format_proposal,
    list_requirement_warnings,
)
from fedbucket.ui.cli.terminal import FEDERATION_FILE, INIT_HELP, TASK, is_interactive, plain_errors

_NO_INITIAL_WEIGHTS = (
    "pass --task for its initial weights, --init for given weights, or both to check the weights against the task. "
    "For a consortium's study, add --purpose"
)
_SHOWN_BEFORE_PUBLISHING = ("unlike-dictionary", "made-up-rows", "full-quorum", "unscaled-inputs")

_FLAGS = {"model": "--validate", "is_private": "--set privacy.mechanism=none"}
_MODEL_OPTIONS = RequestOptions(lambda request_class: request_class.study_options, flags=_FLAGS)
_PUBLISHING = [
    click.Option(
        ["--parent"],
        callback=default_to_deployed_bucket,
        metavar="URL",
        help="The shared bucket  [default: the one in cloud/]",
    ),
    click.Option(
        ["--task"],
        type=TASK,
        help="Task file or folder, or `table`, that computes the initial weights here, or checks those of --init.",
    ),
    click.Option(["--init"], type=click.Path(exists=True, path_type=Path), help=INIT_HELP),
    click.Option(["--yes"], is_flag=True, help="Publish without asking."),
    click.Option(["--verbose"], is_flag=True, help="Also print the rounds, the expected noise and the new objects."),
    click.Option(
        ["--event-rate"],
        type=click.FloatRange(0, 1, min_open=True, max_open=True),
        metavar="SHARE",
        help="The share of rows with the outcome, for a private regression's forecast. It is not published.  "
        "[default: 0.2]",
    ),
]
_STUDY = [
    click.Option(["--purpose"], metavar="TEXT", help="Propose a study to the bucket's consortium, for this purpose."),
    click.Option(["--consortium"], metavar="NAME", help="The consortium, if the bucket holds several."),
    click.Option(["--from", "earlier"], metavar="STUDY", help="Derive the study from an earlier one, not FEDERATION."),
    click.Option(
        ["--continue", "continues"],
        is_flag=True,
        help="Start from the final model of the --from study, not from its initial weights.",
    ),
    click.Option(["--name"], metavar="STUDY", help="The study's name  [default: the one in FEDERATION]"),
    click.Option(
        ["--table", "label"],
        metavar="NAME",
        help="The table that the members have offered under this name; '' for the one they joined with.",
    ),
    click.Option(
        ["--ranges"], metavar="STUDY", help="Take the ranges that a network lacks from this finished baseline table."
    ),
    click.Option(["--set", "changed"], multiple=True, metavar="SETTING=VALUE", help="Override a setting of the study."),
    click.Option(["--without"], multiple=True, metavar="CLIENT", help="Leave a member out of the study."),
    click.Option(
        ["--with", "including"], multiple=True, metavar="CLIENT", help="Include a member that --from left out."
    ),
    click.Option(
        ["--secure-aggregation/--no-secure-aggregation", "masked"],
        default=None,
        help="Require secure aggregation in the study, or turn it off  [default: on where possible]",
    ),
    click.Option(["--allow-weaker"], is_flag=True, help="Accept weaker protection than that of the --from study."),
]
_SECTIONS = {"Publishing": _PUBLISHING, "A consortium's study": _STUDY, **_MODEL_OPTIONS.sections}
_EXAMPLES = {
    "Propose a study to a consortium": "fedbucket start risk/federation.toml --parent URL --purpose 'Readmissions'",
    "Repeat it with another ε": "fedbucket start --parent URL --from risk --name risk-2 --set privacy.epsilon=2",
}


@click.command(name="start", cls=SectionedCommand, sections=_SECTIONS, examples=_EXAMPLES)
@click.argument("federation", type=FEDERATION_FILE, required=False)
def command(
    federation: Path | None,
    parent: str,
    task: Path | None,
    init: Path | None,
    yes: bool = False,
    purpose: str | None = None,
    consortium: str | None = None,
    earlier: str | None = None,
    name: str | None = None,
    changed: tuple[str, ...] = (),
    without: tuple[str, ...] = (),
    including: tuple[str, ...] = (),
    masked: bool | None = None,
    allow_weaker: bool = False,
    verbose: bool = False,
    label: str | None = None,
    event_rate: float | None = None,
    continues: bool = False,
    ranges: str | None = None,
    **options: Any,
) -> None:
    """Start a study, or propose it to a consortium.

    FEDERATION is a federation.toml. Prints what becomes public and the privacy guarantee, checks that the bucket
    supports conditional writes, and publishes the settings and global model 0, which opens the first round. Running it
    again changes nothing: a started study is immutable.

    With --purpose, --from or --validate the study is proposed to a consortium. Its sites are then the members, and it
    starts when they have approved it.
    """
    # `options` holds the flags that the kinds of study add, such as --validate. If the user gives none of them,
    # `choice.is_default` is true.
    choice = _MODEL_OPTIONS.choose(options)
    if event_rate is not None and math.isnan(event_rate):  # NaN passes click's range check
        raise click.UsageError("--event-rate: expected a share between 0 and 1")
    _require_one_source(federation, earlier, choice.earlier_study)
    if earlier is not None and name is None:
        raise click.UsageError("--from needs --name for the new study")
    if continues and (earlier is None or init is not None):
        raise click.UsageError("--continue takes the weights of an earlier study: give --from STUDY, and no --init")
    if choice.earlier_study is not None:  # an option such as --validate STUDY was given
        earlier, model_kind = choice.earlier_study
        _consortium, _, earlier_name = earlier.rpartition(".")
        name = name or f"{earlier_name}-{model_kind}"
        purpose = purpose or choice.request_class.suggest_purpose(earlier)
    request = StudyRequest(
        name=name,
        purpose=purpose,
        without=without,
        including=including,
        masked=masked,
        table=label,
        event_rate=event_rate,
        task=task,
        init=init,
        ranges=ranges,
    )

    with plain_errors(), choice.naming_flags(), show_reading(sys.stderr):
        draft = read_toml(federation) if federation else {}
        has_proposal_option = purpose is not None or consortium is not None or earlier is not None
        is_stand_alone = not has_proposal_option and "study" not in draft
        if is_stand_alone:
            has_model_option = not choice.is_default
            has_study_option = (
                any([name, changed, without, including, allow_weaker, ranges])
                or masked is not None
                or label is not None
            )
            if has_model_option or has_study_option:
                raise click.UsageError("these options apply only to a consortium's study: add --purpose")
            assert federation is not None, "checked above"
            members = None
            prepared = _prepare(FromSettings(federation, open_store(parent)), request)
        else:
            store = open_store(parent)
            full_name = earlier or name or str(draft.get("name"))  # if it is CONSORTIUM.STUDY, it names the consortium
            members = find_consortium(store, consortium or keys.consortium_of(full_name))
            if not choice.is_default:
                find_model = partial(read_final_model, store, members)
                # An empty scope keeps the target, the person column and the inclusion criteria of the study's schema.
                request = replace(request, analysis=choice.build_request(Scope(), find_model))
            request = replace(request, changes=dict(parse_change(change) for change in changed))
            if earlier is None:
                prepared = _prepare(FromDraft(store, members, draft, federation), request)
            else:
                prepared = _prepare(FromStudy(store, members, earlier), request)

        prepared, origin = _choose_weights(parent, prepared, continues, init)
        _show_choices(prepared)
        prepared.check_protection(allow_weaker)
        _publish(parent, prepared, origin, yes, verbose)

        task_files = None
        is_built_in_task = task in BUILT_IN.values()
        if task and not is_built_in_task and not is_stand_alone:
            task_files = read_task_files(task)
        digest_lines = format_digests(prepared.settings, members, task_files)
        echo_lines([*digest_lines, *format_next_steps(prepared.settings, parent)])


def _require_one_source(*sources: object) -> None:
    """Raise a usage error unless exactly one source of the study's settings was given."""
    given_sources = [source for source in sources if source is not None]
    if len(given_sources) != 1:
        raise click.UsageError("expected either FEDERATION or --from STUDY, or --validate STUDY")


def _prepare(basis: FromSettings | FromDraft | FromStudy, request: StudyRequest) -> PreparedStudy:
    """Prepare the study without publishing it. An error about the task becomes a usage error that names its flag."""
    try:
        return prepare_study(basis, request).with_notices(list_requirement_warnings(request.task))
    except RequestError as error:
        if error.field != "task":
            raise
        if "init" in error.related:  # `related` lists the fields that the remedy refers to
            raise click.UsageError(_NO_INITIAL_WEIGHTS) from error
        raise click.UsageError(f"--task: {error.problem}") from error


def _choose_weights(
    parent: str, prepared: PreparedStudy, continues: bool, init: Path | None
) -> tuple[PreparedStudy, Origin | None]:
    """Return the study with the weights that it starts from, and their origin."""
    store = open_store(parent)
    if continues:
        return continue_training(store, prepared)
    origin = find_origin(store, prepared, has_file=init is not None)
    if init is not None and origin == Origin(source="file"):
        origin = find_file_origin(store, prepared.settings, init)
    return prepared.with_notices(list_origin_notices(store, prepared, origin)), origin


def _show_choices(prepared: PreparedStudy) -> None:
    """Print the settings that were chosen automatically, and the changes from the earlier study."""
    echo_lines(format_notices(Notice("proposed-setting", note) for note in prepared.notes))
    derivation = prepared.derivation
    if derivation is not None:
        changes = [str(change) for change in derivation.changes]
        echo_lines(format_list(f"Changes from {derivation.earlier.name}:", changes or ["none"]))


def _publish(parent: str, prepared: PreparedStudy, origin: Origin | None, yes: bool, verbose: bool) -> None:
    """Show what becomes public, ask for confirmation if needed, and publish the study."""
    settings = prepared.settings
    model = prepared.model
    echo_lines(format_disclosures(settings, proposing.list_facts_to_confirm(settings)))
    if verbose:
        echo_lines(format_details(settings, model))

    must_ask = is_interactive() and prepared.needs_confirmation and not yes
    if must_ask:
        verb = "propose" if settings.in_consortium else "start"
        echo_lines(["", *format_proposal(f"About to {verb}", prepared, origin)])
        click.confirm("Publish this?", abort=True)
    else:  # the summary comes after publishing, which is too late for these warnings
        early_notices = [notice for notice in prepared.notices if notice.code in _SHOWN_BEFORE_PUBLISHING]
        echo_lines(format_notices(early_notices))
        prepared = replace(
            prepared, notices=tuple(notice for notice in prepared.notices if notice not in early_notices)
        )

    store = open_store(parent)
    published = proposing.publish(store, settings, model, origin)
    if verbose:
        echo_lines(f"{store.url}/{key}" for key in published)
    action = "Proposed" if settings.in_consortium else "Started"
    if must_ask:  # the summary has been printed already
        echo_lines(["", f"{action} {settings.name}"])
    else:
        echo_lines(["", *format_proposal(action, prepared, origin)])
