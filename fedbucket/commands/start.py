"""`fedbucket start`."""

import math
from functools import partial
from pathlib import Path
from typing import Any

import click

from fedbucket.commands.brief import echo_lines, format_list, wrap
from fedbucket.commands.changes import parse_change
from fedbucket.commands.request_options import RequestOptions
from fedbucket.commands.sections import SectionedCommand
from fedbucket.commands.start_text import (
    format_details,
    format_digests,
    format_disclosures,
    format_next_steps,
    format_proposal,
    list_requirement_warnings,
    list_warnings,
)
from fedbucket.commands.terminal import FILE, INIT_HELP, TASK, is_interactive, plain_errors
from fedbucket.consortium import proposing
from fedbucket.consortium.derivation import Derivation, derive_study, read_final_model
from fedbucket.consortium.liveness_text import (
    ask_to_propose,
    list_liveness_warnings,
    list_side_effect_warnings,
    list_unable_to_decline,
)
from fedbucket.consortium.membership import find_consortium
from fedbucket.consortium.study_plan import StudyRequest, plan_first_study
from fedbucket.exchange import keys
from fedbucket.exchange.errors import FedbucketError
from fedbucket.exchange.liveness import Liveness, read_liveness
from fedbucket.exchange.offers import read_offers
from fedbucket.exchange.settings import FederationSettings, read_federation, read_toml
from fedbucket.exchange.stores import Store, open_store
from fedbucket.exchange.task_files import read_task_files
from fedbucket.learners.built_in import BUILT_IN
from fedbucket.learners.kinds import kind_of
from fedbucket.learners.proposals.request import Scope
from fedbucket.operations import start as starting

_NO_MODEL = (
    "pass --task for its initial weights, --init for given weights, or both to check the weights against the task. "
    "For a consortium's study, add --purpose"
)


_KINDS = RequestOptions(lambda request_class: request_class.study_options, {})
_PUBLISHING = [
    click.Option(["--parent"], required=True, metavar="URL", help="The parent bucket."),
    click.Option(
        ["--task"],
        type=TASK,
        help="Task file or folder, or `table`, that computes the initial weights here, or checks those of --init.",
    ),
    click.Option(["--init"], type=click.Path(exists=True, path_type=Path), help=INIT_HELP),
    click.Option(["--yes"], is_flag=True, help="Publish without asking, also to members that may be too old."),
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
    click.Option(["--name"], metavar="STUDY", help="The study's name  [default: the one in FEDERATION]"),
    click.Option(
        ["--table", "label"],
        metavar="NAME",
        help="The table that the members have offered under this name; '' for the one they joined with.",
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
_SECTIONS = {"Publishing": _PUBLISHING, "A consortium's study": _STUDY, **_KINDS.sections}
_EXAMPLES = {
    "Propose a study to a consortium": "fedbucket start risk/federation.toml --parent URL --purpose 'Readmissions'",
    "Repeat it with another ε": "fedbucket start --parent URL --from risk --name risk-2 --set privacy.epsilon=2",
}


@click.command(name="start", cls=SectionedCommand, sections=_SECTIONS, examples=_EXAMPLES)
@click.argument("federation", type=FILE, required=False)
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
    **options: Any,
) -> None:
    """Start a federation, or propose a study to a consortium.

    FEDERATION is a federation.toml. Prints what becomes public and the privacy guarantee, checks that the bucket
    supports conditional writes, and publishes the settings and global model 0, which opens the first round. Running it
    again changes nothing: a started federation is immutable.

    With --purpose, --from or --validate it is a study: its roster is the consortium's member list, and it starts when
    the members have approved it.
    """
    choice = _KINDS.choose(options)
    if event_rate is not None and math.isnan(event_rate):
        raise click.UsageError("--event-rate: expected a share between 0 and 1")
    if sum(each is not None for each in (federation, earlier, choice.earlier_study)) != 1:
        raise click.UsageError("expected either FEDERATION or --from STUDY, or --validate STUDY")
    if earlier is not None and name is None:
        raise click.UsageError("--from needs --name for the new study")
    if choice.earlier_study is not None:
        earlier, model = choice.earlier_study
        name = name or f"{earlier.rpartition('.')[2]}-{model}"
        purpose = purpose or choice.request_class.suggest_purpose(earlier)
    with plain_errors(), choice.naming_flags():
        draft = read_toml(federation) if federation else {}
        if purpose is None and consortium is None and earlier is None and "study" not in draft:
            is_chosen = not choice.is_default or masked is not None or label is not None
            if name or changed or without or including or allow_weaker or is_chosen:
                raise click.UsageError("these options apply only to a consortium's study: add --purpose")
            assert federation is not None, "checked above"
            settings = read_federation(federation)
            weights = _model(settings, task, init or _find_init(settings, federation))
            _publish(parent, settings, weights, task, yes, verbose, event_rate)
            echo_lines([*format_digests(settings, None, None), *format_next_steps(settings, parent)])
            return
        store = open_store(parent)
        members = find_consortium(store, consortium or keys.consortium_of(earlier or name or str(draft.get("name"))))
        find_model = partial(read_final_model, store, members)
        analysis = None if choice.is_default else choice.build_request(Scope(), find_model)
        files = read_task_files(task) if task and task not in BUILT_IN.values() else None
        changes, digest = dict(map(parse_change, changed)), files.sha256 if files else None
        request = StudyRequest(name, purpose, changes, without, including, masked, digest, analysis, table=label)
        if earlier is None:
            offers = read_offers(store, members) if request.choose_table(draft) else []
            base, plan = None, plan_first_study(draft, str(federation), members, request, offers)
        else:
            derived = derive_study(store, members, earlier, request)
            base, plan = derived.earlier, derived.plan
        echo_lines(line for note in plan.notes for line in wrap(f"note: {note}"))
        if earlier is not None:
            _show_changes(derived, allow_weaker)
        settings, init = plan.settings, init or _find_init(plan.settings, federation)
        pinned = analysis.files.get(kind_of(settings).init_file or "") if analysis else None
        model_0 = _study_model(store, settings, base, task, init, pinned)
        _publish(parent, settings, model_0, task, yes, verbose, event_rate)
        echo_lines([*format_digests(settings, members, files), *format_next_steps(settings, parent)])


def _show_changes(derived: Derivation, allow_weaker: bool) -> None:
    """Print what differs from the earlier study; raises FedbucketError for weaker protection, unless it is allowed."""
    echo_lines(format_list(f"Changes from {derived.earlier.name}:", [*map(str, derived.changes)] or ["none"]))
    warning = derived.check_protection(allow_weaker)
    if warning is not None:
        heading, *weakenings = warning.split("\n  ")
        click.echo("\n".join(format_list(f"warning: {heading}", weakenings)), err=True)


def _publish(
    parent: str,
    settings: FederationSettings,
    model: bytes,
    task: Path | None,
    yes: bool,
    verbose: bool,
    event_rate: float | None,
) -> None:
    """Show what becomes public, and publish it. A person who is asked first sees the summary before the question."""
    conflicts = list_requirement_warnings(task)
    warnings = [*list_warnings(settings, model, event_rate), *conflicts]
    facts = proposing.list_facts_to_confirm(settings)
    liveness, doubts, unable = _check_parties(parent, settings, model)
    summarize = partial(
        format_proposal, settings=settings, warnings=[*warnings, *doubts], liveness=liveness, event_rate=event_rate
    )
    echo_lines(format_disclosures(settings, facts))
    if verbose:
        echo_lines(format_details(settings, model))
    verb, done = ("start", "Started") if settings.study is None else ("propose", "Proposed")
    asks = not yes and bool(unable or (is_interactive() and (facts or conflicts or doubts)))
    if asks:
        echo_lines(["", *summarize(f"About to {verb}")])
        question = ask_to_propose(unable) if unable else "Publish this?"
        if not is_interactive():
            raise FedbucketError(f"nothing was published. {question} Confirm with --yes")
        click.confirm(question, abort=True)
    store = open_store(parent)
    published = proposing.publish(store, settings, model)
    if verbose:
        echo_lines(f"{store.url}/{key}" for key in published)
    echo_lines(["", f"{done} {settings.name}"] if asks else ["", *summarize(done)])


def _check_parties(
    parent: str, settings: FederationSettings, model: bytes
) -> tuple[Liveness | None, list[str], list[str]]:
    """Return the state of a study's parties, warnings about them, and the members that could not even decline it."""
    if settings.study is None:
        return None, [], []
    store = open_store(parent)
    liveness = read_liveness(store, settings, starting.find_required_version(settings, model))
    warnings = [*list_liveness_warnings(liveness), *list_side_effect_warnings(store, settings, liveness)]
    return liveness, warnings, list_unable_to_decline(store, settings, liveness)


def _find_init(settings: FederationSettings, federation: Path | None) -> Path | None:
    return kind_of(settings).find_init(federation.parent) if federation else None


def _model(settings: FederationSettings, task: Path | None, init: Path | None) -> bytes:
    if task is not None and settings.is_external:
        raise click.UsageError('--task: with trainer = "external", the clients run their own code: leave it out')
    if task is not None or settings.is_external or not kind_of(settings).has_model:
        return starting.first_model(task, settings, init)
    if init is None:
        raise click.UsageError(_NO_MODEL)
    model = starting.given_model(init, settings)
    echo_lines(wrap(f"warning: {init} was not checked against a task: pass --task to check that clients can train it"))
    return model


def _study_model(
    store: Store,
    settings: FederationSettings,
    base: FederationSettings | None,
    task: Path | None,
    init: Path | None,
    pinned: bytes | None,
) -> bytes:
    """Return a study's initial model. That of an earlier study is reused where nothing that shapes it has changed."""
    assert settings.study is not None, "the plan has the section"
    is_custom = settings.study.task_sha256 is not None
    if is_custom and task in BUILT_IN.values():
        raise click.UsageError("--task: these settings name a custom task; start from a federation.toml without it")
    is_carried = base is not None and bool(kind_of(settings).init_file)
    if init is None and (task is None or is_carried):
        if (model := proposing.default_model(store, settings, base, pinned)) is None:
            raise click.UsageError("--task is missing: the study's task module computes its initial weights")
        return model
    return _model(settings, task, init)
