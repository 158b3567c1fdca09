"""`fedbucket status`."""

import json
from dataclasses import asdict
from pathlib import Path

import click

from fedbucket.aggregator.stray_uploads import describe_stray_uploads, find_stray_uploads
from fedbucket.protocol.endings import AS_INTENDED
from fedbucket.protocol.privacy.statement import privacy_statement
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.visible import visible
from fedbucket.reports.content.bucket import read_assessment
from fedbucket.reports.content.reader import read_findings
from fedbucket.reports.render.text import describe_result
from fedbucket.reports.runs.client_buckets import is_client_file
from fedbucket.reports.runs.lookup import parent_bucket, run_folder
from fedbucket.reports.runs.watch import status_of
from fedbucket.studies.members.member_access import open_member
from fedbucket.studies.members.table_review import describe_changes, review_table
from fedbucket.studies.monitor.overview import describe_own_part, read_own_part
from fedbucket.studies.monitor.status_text import status_table
from fedbucket.ui.cli.naming import RUN, STUDY, NamingCommand
from fedbucket.ui.cli.terminal import plain_errors


@click.command(name="status", cls=NamingCommand)
@RUN
@STUDY
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def command(run: str, federation: str | None, as_json: bool) -> None:
    """Show who has approved or answered, and who holds up the round.

    RUN is a run folder, its name under runs/, or a client.toml. For a finished run, the
    exit status is that of `fedbucket run`.
    """
    with plain_errors():
        store, name = parent_bucket(run, federation)
        found = status_of(store, name, run_folder(run))
        outcome = found.outcome
        warning = outcome.warning if outcome else None
        settings = read_settings(store, name)
        if outcome:
            assessed = read_assessment(store, settings, outcome.rounds)
        else:
            assessed = {}
        assessed.pop("effects", None)
        assessed.pop("pair_effects", None)
        strays = [] if found.copied else find_stray_uploads(store, name)
        if as_json:
            if is_client_file(run):
                own = {"own": asdict(read_own_part(Path(run), store, name))}
            else:
                own = {}
            misnamed = {"misnamed_uploads": [asdict(stray) for stray in strays]}
            click.echo(json.dumps({"warning": warning} | asdict(found) | assessed | own | misnamed, indent=2))
        else:
            is_fitted = outcome is not None and outcome.fitted
            promised = None
            if settings.guarantee or settings.study or assessed:
                promised = privacy_statement(settings)
            click.echo(
                "\n".join(
                    [
                        status_table(found),
                        *(visible(f"warning: {line}") for line in describe_stray_uploads(strays)),
                        *describe_own_part(run, store, name),
                        *(() if outcome else _list_table_warnings(run, settings)),
                        *(describe_result(read_findings(settings, assessed, is_fitted)) if assessed else ()),
                        *([f"privacy: {promised}"] if promised else []),
                    ]
                )
            )
        raise SystemExit(outcome.exit_status if outcome else AS_INTENDED)


def _list_table_warnings(run: str, settings: FederationSettings) -> list[str]:
    """Return why the member whose client.toml is `run` sends nothing for a study, if its table is the reason."""
    if not is_client_file(run) or settings.study is None:
        return []
    review = review_table(open_member(Path(run)), settings, with_query=True)
    warning = describe_changes(review, settings.name)
    if warning:
        return [visible(f"warning: {warning}")]
    return []
