"""`fedbucket status`."""

import json
import os
from dataclasses import asdict
from pathlib import Path

import click

from fedbucket.aggregator.diagnostics.stray_uploads import describe_stray_uploads, find_stray_uploads
from fedbucket.aggregator.diagnostics.study_view import deleted_status
from fedbucket.client.comparisons import read_own_warnings
from fedbucket.deployment.self_hosted.deletion import count_unerased
from fedbucket.deployment.self_hosted.health import HealthFolder, Problem
from fedbucket.learners.results.made_up import MARK_COLUMN
from fedbucket.protocol.deletions import describe_deletion, is_deleted
from fedbucket.protocol.endings import AS_INTENDED
from fedbucket.protocol.errors import FedbucketError
from fedbucket.protocol.keys import consortium_of
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.privacy.earlier_training import read_earlier_training, state_model_privacy
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings import FederationSettings, read_client
from fedbucket.protocol.stores import Store
from fedbucket.protocol.visible import escape_invisible
from fedbucket.reports.content.bucket import read_assessment
from fedbucket.reports.content.reader import read_findings
from fedbucket.reports.render.text import describe_result
from fedbucket.reports.runs.client_buckets import is_client_file
from fedbucket.reports.runs.lookup import find_study_bucket, run_folder
from fedbucket.reports.runs.watch import status_of
from fedbucket.studies.members.member_access import open_member
from fedbucket.studies.members.table_review import describe_changes, review_table
from fedbucket.studies.monitor.overview import describe_own_part, read_own_part
from fedbucket.studies.monitor.status_text import status_table
from fedbucket.ui.cli.naming import RUN, STUDY, NamingCommand
from fedbucket.ui.cli.terminal import plain_errors
from fedbucket.wording import count


@click.command(name="status", cls=NamingCommand)
@RUN
@STUDY
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def command(run: str, federation: str | None, as_json: bool) -> None:
    """Show who has approved or answered, and who holds up the round.

    RUN is a run folder, its name under runs/, or a client.toml. For a finished run, the exit status is that of
    `fedbucket run`.
    """
    with plain_errors():
        try:
            store, name = find_study_bucket(run, federation)
        except FedbucketError:
            for problem in _list_own_problems(run, study=None):  # they may explain why the study cannot be read
                click.echo(_describe_problem(problem), err=True)
            raise
        if is_deleted(store, name):
            _echo_deleted(run, store, name, as_json)
            return
        status = status_of(store, name, run_folder(run))
        own_part = read_own_part(Path(run), store, name) if is_client_file(run) else None
        status = own_part.correct(status) if own_part else status
        outcome = status.outcome  # None until the study has ended
        settings = read_settings(store, name)
        # The assessment holds the final model's results, as fields of summary.json. It is empty if there are none.
        assessment = read_assessment(store, settings, outcome.rounds) if outcome else {}
        # A status leaves out the additive model's effect curves, which `fedbucket report` draws.
        assessment.pop("effects", None)
        assessment.pop("pair_effects", None)
        # With `status.copied`, `store` is only a member's own copy of the study's records, and has no uploads to check.
        strays = [] if status.copied else find_stray_uploads(store, name)
        table_change = None if outcome else _describe_table_change(run, settings)
        problems = _list_own_problems(run, name) + _list_script_errors(run, name)
        own_notices = _list_own_notices(run, settings, is_running=outcome is None)

        if as_json:
            warning = outcome.warning if outcome else None
            content = {"warning": warning, **asdict(status), **assessment}
            if settings.has_made_up_rows:
                content[MARK_COLUMN] = True
            if own_part:
                content["own"] = asdict(own_part)
                content["table_changed"] = table_change
                content["own_errors"] = [problem.model_dump() for problem in problems]
                content["own_notices"] = [notice.to_json() for notice in own_notices]
            content["misnamed_uploads"] = [asdict(stray) for stray in strays]
            click.echo(json.dumps(content, indent=2))
        else:
            lines = [status_table(status)]
            lines += [escape_invisible(Notice("unused-update", text).line) for text in describe_stray_uploads(strays)]
            lines += describe_own_part(run, store, name)
            lines += map(_describe_problem, problems)
            lines += [escape_invisible(notice.line) for notice in own_notices]
            if table_change:
                lines.append(escape_invisible(Notice("table-changed", table_change).line))
            if outcome and assessment:
                result_lines = describe_result(read_findings(settings, assessment, is_fitted=outcome.fitted))
                lines = [*result_lines, "", *lines] if settings.metrics.private_score else [*lines, *result_lines]
            if settings.uses_dp or settings.in_consortium or assessment:
                lines.append(f"privacy: {state_model_privacy(settings, read_earlier_training(store, settings))}")
            click.echo("\n".join(lines))
        raise SystemExit(outcome.exit_status if outcome else AS_INTENDED)


def _list_own_problems(run: str, study: str | None) -> list[Problem]:
    """Return the errors of a site's last poll on this machine. With a `study`, leave out those of other studies."""
    if not is_client_file(run):
        return []
    health = HealthFolder.of_client(Path(run), os.environ).read()
    if health is None:
        return []
    if study is None:
        return list(health.problems)
    client = read_client(Path(run))
    problems = []
    for problem in health.problems:
        is_about_study = client.agreement_on(problem.subject) or client.membership_of(consortium_of(problem.subject))
        if problem.subject == study or not is_about_study:
            problems.append(problem)
    return problems


def _list_script_errors(run: str, study: str) -> list[Problem]:
    if not is_client_file(run):
        return []
    error = HealthFolder.of_client(Path(run), os.environ).read_script_error(study)
    return [error] if error else []


def _list_own_notices(run: str, settings: FederationSettings, *, is_running: bool) -> list[Notice]:
    if not is_client_file(run) or settings.uses_sums:
        return []
    return read_own_warnings(read_client(Path(run)), settings.name, is_running=is_running)


def _describe_problem(problem: Problem) -> str:
    return escape_invisible(f"error at this site, in its last attempt: {problem.subject}: {problem.message}")


def _describe_table_change(run: str, settings: FederationSettings) -> str | None:
    """Return a warning if `run` is a member's client.toml, and its table has changed since it approved the study."""
    if not is_client_file(run) or not settings.in_consortium:
        return None
    review = review_table(open_member(Path(run)), settings, with_query=True)
    return describe_changes(review, settings.name) or None


def _echo_deleted(run: str, store: Store, study: str, as_json: bool) -> None:
    """Print a deleted study's status. The coordinator is warned if the deletion has left objects or versions."""
    num_unerased = 0 if is_client_file(run) else count_unerased(store, study)
    notice = None
    if num_unerased:
        sentence = f"The deletion is incomplete: the bucket still holds {count(num_unerased, 'object')} to erase."
        notice = Notice("unfinished", sentence, remedy="Run `fedbucket prune --delete` again.")
    if as_json:
        fields = asdict(deleted_status(store, read_settings(store, study)))
        fields |= {"warning": str(notice) if notice else None, "deleted": True}
        click.echo(json.dumps(fields, indent=2))
        return
    click.echo(describe_deletion(store, study))
    if notice:
        click.echo(notice.line)
