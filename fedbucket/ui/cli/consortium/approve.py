"""`fedbucket approve`: show a member a study's review, and record its decision.

The *sheet* is the review as a printable HTML page. A decision is first stored at the member, and then *relayed*, which
means sent on to the coordinator. `Review.approval` is the stored decision, even if that is to decline.
"""

import json
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from shutil import get_terminal_size
from textwrap import fill
from typing import Any, get_args

import click

from fedbucket.client.consortium.member import Member
from fedbucket.extras import wrap_user_errors
from fedbucket.files import require_replaceable
from fedbucket.output_kinds import PAGE
from fedbucket.protocol.consortium.records import DeclineCode
from fedbucket.protocol.errors import ConsentRefused, FedbucketError, UpgradeNeeded
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.visible import escape_invisible
from fedbucket.studies.approve import decisions, questions
from fedbucket.studies.approve.local_checks import run_local_checks
from fedbucket.studies.approve.review import Review, review_study
from fedbucket.studies.approve.review_notices import list_review_notices
from fedbucket.studies.approve.review_sheet import write_sheet
from fedbucket.studies.approve.review_summary import summarize_review
from fedbucket.studies.approve.review_text import describe_budget, describe_decision, list_sections, review_json
from fedbucket.studies.members.member_access import (
    describe_confirmation,
    describe_fingerprints,
    describe_relay,
    open_member,
    read_own_decision,
    refresh_study,
    relay_decision,
)
from fedbucket.tables.formats.progress import show_reading
from fedbucket.ui.cli.brief import echo_lines, echo_notice, format_notices
from fedbucket.ui.cli.consortium.deciding import APPROVER, confirm, name_approver
from fedbucket.ui.cli.naming import STUDY_ARGUMENT, NamingCommand
from fedbucket.ui.cli.terminal import FILE, is_interactive, plain_errors

_NO_BREAK_EQUALS = "\N{NO-BREAK SPACE}=\N{NO-BREAK SPACE}"  # keeps "ε = 4" on one line
_WIDTH = 100  # the review's width, in terminal columns
_MARGIN = 10  # the width of the column of headings
_FACT_INDENT = 2 + _MARGIN + 1  # in the summary, two spaces precede a heading, and one follows it
_HANGING_INDENT = 2  # of the lines after a paragraph's first
_MIN_WIDTH = 40


@dataclass(frozen=True)
class _Answers:
    """The flags that answer prompts in advance. `can_ask` is whether the user may be prompted for the other answers."""

    yes: bool
    fingerprint: str | None
    partial: bool
    unchecked_data: bool
    real_rows: bool
    can_ask: bool


def _parse_lifetime(_context: click.Context, _parameter: click.Parameter, value: str) -> int:
    try:
        return decisions.parse_lifetime(value)
    except ValueError as error:
        raise click.BadParameter(str(error)) from error


def _parse_epsilon(value: str) -> float:
    try:
        return decisions.parse_epsilon(value)
    except ValueError as error:
        raise click.BadParameter(str(error)) from error


@click.command(name="approve", cls=NamingCommand)
@click.argument("client", type=FILE)
@STUDY_ARGUMENT
@click.option("--show", is_flag=True, help="Print the full review and write the sheet, without deciding.")
@click.option(
    "--decline", type=click.Choice(get_args(DeclineCode)), help="Refuse. The other parties learn only this code."
)
@click.option("--yes", is_flag=True, help="Skip the final confirmation, and the one about a study without DP.")
@click.option("--fingerprint", help="The member list's fingerprint, as the other members see it.")
@click.option("--partial", is_flag=True, help="Approve although the budget pays for only the first rounds.")
@click.option("--unchecked-data", is_flag=True, help="Approve although you cannot read the data.")
@click.option(
    "--real-rows", is_flag=True, help="Confirm that what looks like totals, copies or merged persons is right."
)
@click.option("--confirm-table", is_flag=True, help="Approve a changed table, if nothing has been sent yet.")
@click.option(
    "--other-budget", type=_parse_epsilon, metavar="EPSILON", help="Grant a separate ledger for the study's unit."
)
@click.option(
    "--expires",
    default=f"{decisions.DEFAULT_DAYS}d",
    show_default=True,
    callback=_parse_lifetime,
    metavar="DURATION",
    help="How long the approval lasts.",
)
@APPROVER
@click.option(
    "--sheet",
    type=click.Path(dir_okay=False, path_type=Path),
    help="The printable HTML sheet  [default: approval-STUDY.html beside CLIENT]",
)
@click.option("--json", "as_json", is_flag=True, help="Print JSON, and ask nothing.")
def command(
    client: Path,
    study: str | None,
    show: bool,
    decline: DeclineCode | None,
    yes: bool,
    fingerprint: str | None,
    partial: bool,
    unchecked_data: bool,
    other_budget: float | None,
    expires: int,
    approver: str | None,
    sheet: Path | None,
    as_json: bool,
    confirm_table: bool = False,
    real_rows: bool = False,
) -> None:
    """Review a consortium's study, and approve or decline it.

    CLIENT is a member's client.toml. The study defaults to the only one that awaits you. Prints a summary, and with
    --show everything. An approval holds for the reviewed table, and reserves the study's privacy cost until the study
    ends, you withdraw, or the approval has been expired for up to a day of polls. Exits with 1 if no decision was
    recorded, except with --show, which prints the member list's fingerprint even if no study awaits you.
    """
    _check_options(click.get_current_context().params)
    can_ask = is_interactive() and not as_json
    answers = _Answers(yes, fingerprint, partial, unchecked_data, real_rows, can_ask)
    approver = name_approver(approver)

    with plain_errors(extra="secure", after="`fedbucket studies` shows whether a decision was recorded"):
        member = open_member(client)
        if show and study is None and not as_json and not decisions.list_waiting_studies(member):
            _print_sections(
                {"Studies": [decisions.describe_no_study(member)], "Members": [*describe_fingerprints(member)]}
            )
            return
        name = decisions.select_study_to_review(member, study, str(client))
        try:
            settings = refresh_study(member, name)
        except UpgradeNeeded as error:
            _decline_unreadable_study(member, name, error, decline, answers, approver, expires)
            why_not_sent = relay_decision(client, member, name)
            _print_decision_without_review(member, name, why_not_sent, as_json)
            return
        if not show and not confirm_table:
            decisions.require_undecided(member, settings.name)

        review = _prepare_review(client, member, settings, other_budget, checks_data=not decline)
        sheet_path = _save_first_sheet(client, member, review, sheet)
        if show:
            _show_review(review, sheet_path, as_json=as_json)
            return
        if not as_json:
            _print_review(review, sheet_path, is_full=False)

        is_sent = None  # whether the decision was relayed; stays None if nothing is decided
        try:
            if confirm_table:
                review = _confirm_table(member, review, answers, approver)
            else:
                review = _decide(member, review, decline, answers, approver, expires)
            is_sent = False  # in case relaying raises
            why_not_sent = relay_decision(client, member, settings.name)
            is_sent = why_not_sent is None
            if sheet_path is not None:
                sheet_path = _save_sheet(sheet_path, member, review, is_required=False)  # now with the decision
        finally:
            if as_json:  # also after a refusal, so that a script can read the reasons
                _print_json(review, sheet_path, is_sent=is_sent)
        if not as_json:
            outcome = describe_confirmation(why_not_sent) if confirm_table else describe_relay(why_not_sent)
            _print_sections({"Decision": [describe_decision(review), outcome]})


def _check_options(options: Mapping[str, Any]) -> None:
    has_decision_flag = options["decline"] or options["yes"]
    if options["show"] and has_decision_flag:
        raise click.UsageError("--show decides nothing: leave out --yes and --decline")
    if options["confirm_table"]:
        has_other_action = options["show"] or options["decline"]
        if has_other_action or options["study"] is None:
            raise click.UsageError("--confirm-table needs --study, and goes with neither --show nor --decline")
    sheet = options["sheet"]
    if sheet is not None and sheet.suffix not in {".html", ".htm"}:
        raise click.UsageError(f"--sheet: expected a file name that ends in .html, got {str(sheet)!r}")


def _prepare_review(
    client: Path, member: Member, settings: FederationSettings, other_budget: float | None, *, checks_data: bool
) -> Review:
    """Return the study's review. With `checks_data`, it includes the local checks of the member's data."""
    checks = None
    if checks_data:
        with show_reading(sys.stderr):
            checks = run_local_checks(member, client.resolve().parent, settings)
    return review_study(member, settings, checks, other_budget)


def _show_review(review: Review, sheet: Path | None, *, as_json: bool) -> None:
    """Print the output of --show."""
    if as_json:
        _print_json(review, sheet, is_sent=None)
        return
    _print_review(review, sheet, is_full=True)
    paragraphs = [describe_decision(review)]
    if not review.approval:
        paragraphs += [f"It cannot be approved: {refusal}" for refusal in review.refusals]
    if review.revocation is not None:
        paragraphs.append("The sheet of the approval is kept unchanged. --sheet FILE writes one with the withdrawal.")
    _print_sections({"Decision": paragraphs})


def _print_json(review: Review, sheet: Path | None, *, is_sent: bool | None) -> None:
    fields = {"sheet": str(sheet) if sheet else None, "sent": is_sent}
    click.echo(json.dumps(review_json(review) | fields, indent=2))


def _decide(
    member: Member, review: Review, decline_code: DeclineCode | None, answers: _Answers, approver: str, lifetime: int
) -> Review:
    """Ask the questions that no flag has answered, record the decision, and return the updated review."""
    last_question = questions.ask_to_decide(review.settings.name, is_approval=decline_code is None)
    if decline_code is not None:
        confirm(last_question, "--yes", answers.yes, answers.can_ask)
        return decisions.decline(member, review, decline_code, approver, lifetime)
    # The study may protect a unit, such as persons, for which the member has granted no budget yet.
    if review.needs_budget and not review.refusals and answers.can_ask:
        epsilon = click.prompt(questions.ASK_FOR_BUDGET, value_proc=_parse_epsilon)
        review = review_study(member, review.settings, review.checks, epsilon)
        _print_sections({"Budget": list(describe_budget(review))})
        budget_notices = [notice for notice in list_review_notices(review) if notice.code == "partial-budget"]
        echo_lines(format_notices(budget_notices))

    decisions.require_approvable(review)
    confirmed = _ask_questions(review, answers)
    fingerprint = answers.fingerprint
    if fingerprint is None and review.needs_fingerprint and answers.can_ask:
        fingerprint = click.prompt(f"{questions.ask_for_fingerprint(review)}.\nTheir fingerprint")
    questions.check_fingerprint(review, fingerprint)
    confirm(last_question, "--yes", answers.yes, answers.can_ask)
    return decisions.approve(member, review, confirmed, fingerprint, approver, lifetime)


def _confirm_table(member: Member, review: Review, answers: _Answers, approver: str) -> Review:
    decisions.require_confirmable(member, review)
    confirmed = _ask_questions(review, answers)
    confirm(questions.ask_to_confirm_table(review.settings.name), "--yes", answers.yes, answers.can_ask)
    return decisions.confirm_table(member, review, confirmed, approver)


def _decline_unreadable_study(
    member: Member,
    study: str,
    error: UpgradeNeeded,
    code: DeclineCode | None,
    answers: _Answers,
    approver: str,
    lifetime: int,
) -> None:
    """Decline a study whose settings this version cannot read. Without a `code`, raise an error that suggests it."""
    if code is None:
        decline_command = f"fedbucket approve CLIENT --study {study} --decline declined"
        raise FedbucketError(f"{error}.\nTo decline without upgrading, run: {decline_command}") from error
    decisions.require_undecided(member, study)
    confirm(questions.ask_to_decide(study, is_approval=False), "--yes", answers.yes, answers.can_ask)
    decisions.decline_newer(member, study, error.settings_sha256, code, approver, lifetime)


def _print_decision_without_review(member: Member, study: str, why_not_sent: str | None, as_json: bool) -> None:
    decision = read_own_decision(member, study)
    if as_json:
        fields = {
            "federation": study,
            "client": member.id,
            "decision": decision,
            "sheet": None,
            "sent": why_not_sent is None,
        }
        click.echo(json.dumps(fields, indent=2))
    else:
        _print_sections({"Decision": [f"{study}: {decision}.", describe_relay(why_not_sent)]})


def _ask_questions(review: Review, answers: _Answers) -> list[questions.Topic]:
    """Have a flag or the user confirm each question, and return their topics. An unconfirmed question raises."""
    flag_by_topic = {
        "unchecked-data": ("--unchecked-data", answers.unchecked_data),
        "real-rows": ("--real-rows", answers.real_rows),
        "partial": ("--partial", answers.partial),
        "no-privacy": ("--yes", answers.yes),  # scripts approve such studies with --yes alone
    }
    open_questions = questions.list_questions(review)
    for question in open_questions:
        if question.topic == "no-privacy" and answers.can_ask and not answers.yes:
            _require_typed_name(question.text, review.settings.name)
        else:
            flag, is_given = flag_by_topic[question.topic]
            confirm(question.text, flag, is_given, answers.can_ask)
    return [question.topic for question in open_questions]


def _require_typed_name(question: str, study: str) -> None:
    """Raise ConsentRefused unless the person types the study's name. A mere "yes" could be typed out of habit."""
    _consortium, _, short_name = study.partition(".")
    typed = click.prompt(f"{question} If so, type its name, {short_name}", default="", show_default=False)
    if typed.strip() not in (study, short_name):
        raise ConsentRefused(f"nothing was recorded: expected the study's name, {short_name}")


def _save_first_sheet(client: Path, member: Member, review: Review, requested_path: Path | None) -> Path | None:
    """Write the sheet before any question is asked, to the path from --sheet or else beside `client`."""
    if requested_path is not None:
        return _save_sheet(requested_path, member, review, is_required=True)
    default_path = client.with_name(f"approval-{review.settings.name}.html")
    is_decided = review.approval is not None  # if so, the existing sheet records the budget at the time of the decision
    return _save_sheet(default_path, member, review, is_required=False, overwrite=not is_decided)


def _save_sheet(
    path: Path, member: Member, review: Review, *, is_required: bool, overwrite: bool = True
) -> Path | None:
    """Write the sheet and return its path. On a failure, raise if `is_required`; otherwise warn and return None."""
    try:
        with wrap_user_errors("report"):
            if overwrite or not path.exists():
                require_replaceable(path, PAGE)
                write_sheet(path, review, member.clock())
    except FedbucketError as error:
        if is_required:
            raise
        echo_notice(Notice("sheet-not-written", f"the sheet was not written: {error}"))
        return None
    return path


def _print_review(review: Review, sheet: Path | None, is_full: bool) -> None:
    """Print the summary, followed by the full review or by a hint on how to get it.

    If the data do not fit, the reasons are printed in either case.
    """
    summary = summarize_review(review)
    if summary.danger is not None:
        _print_wrapped(str(summary.danger), prefix="WARNING: ")
        echo_lines(summary.danger.snippet_lines)
    _print_wrapped(summary.purpose, prefix="")
    proposer = f", from {summary.coordinator}" if summary.coordinator else ""
    heading = f"{summary.kind} {review.settings.name}{proposer}, for {review.client}"
    for name, fact in {"Study": heading, **summary.facts}.items():
        _print_wrapped(str(fact), prefix=f"  {name:<{_MARGIN}} ", indent=_FACT_INDENT)
    for notice in summary.warnings:
        _print_wrapped(notice.line, prefix="")
        echo_lines(notice.snippet_lines)
    sections = list_sections(review)
    if is_full:
        click.echo()
        sheet_paragraphs = [str(sheet)] if sheet else []
        _print_sections(sections | {"Sheet": sheet_paragraphs})
        return
    if review.checks is not None and review.checks.data == "unfit":
        _print_sections({"Data": sections["Data"]})
    alternative = f", or {sheet}" if sheet else ""
    click.echo(escape_invisible(f"Full review: --show{alternative}"))


def _print_sections(sections: Mapping[str, Sequence[str]]) -> None:
    """Print paragraphs beside their headings."""
    for heading, paragraphs in sections.items():
        for index, paragraph in enumerate(paragraphs):
            prefix = heading if index == 0 else ""
            _print_wrapped(paragraph, prefix.ljust(_MARGIN), indent=_MARGIN + _HANGING_INDENT)


def _print_wrapped(paragraph: str, prefix: str, indent: int = _HANGING_INDENT) -> None:
    """Print a paragraph after a prefix. Line breaks are dropped, so that the coordinator's text cannot forge a line."""
    width = min(get_terminal_size().columns - 1, _WIDTH)
    width = max(width, _MIN_WIDTH)
    text = " ".join(escape_invisible(paragraph).split()).replace(" = ", _NO_BREAK_EQUALS)
    lines = fill(text, width, initial_indent=prefix, subsequent_indent=" " * indent, break_on_hyphens=False)
    click.echo(lines.replace(_NO_BREAK_EQUALS, " = "))
