"""`fedbucket report`."""

import json
from pathlib import Path
from typing import Any

import click

from fedbucket.files import write_file
from fedbucket.output_kinds import PAGE
from fedbucket.reports.content.exact_figures import describe_exact_figures, list_exact_fields, list_exact_round_fields
from fedbucket.reports.content.recorded import Recorded
from fedbucket.reports.render.text import describe_answer
from fedbucket.reports.runs.folder import RunFolder
from fedbucket.reports.runs.lookup import is_bucket, read_recorded_run, run_path
from fedbucket.ui.cli.naming import RUN, STUDY, NamingCommand
from fedbucket.ui.cli.terminal import plain_errors


@click.command(name="report", cls=NamingCommand)
@RUN
@STUDY
@click.option("--out", type=click.Path(dir_okay=False, path_type=Path), help="The page  [default: RUN/report.html]")
@click.option("--json", "as_json", is_flag=True, help="Print the report's data instead.")
def command(run: str, federation: str | None, out: Path | None, as_json: bool) -> None:
    """Write the HTML report of a run.

    RUN is a run folder, its name under runs/, or a client.toml. The answer and its warnings are also printed. A
    bucket's report has no baselines and no site's ledger.
    """
    with plain_errors(extra=None if as_json else "report"):
        if not is_bucket(run):
            out = out or RunFolder(run_path(run)).report
        elif out is None and not as_json:
            raise click.UsageError("for a bucket, name the page with --out FILE.html, or use --json")
        records = read_recorded_run(run, federation)
        if records.fields.local_state == "unscored":
            click.echo("the training has finished, but the page has no scores yet: `fedbucket run` adds them", err=True)
        elif not records.finished:
            click.echo("the run has not finished: the page shows what its shared bucket holds so far", err=True)
        if as_json or out is None:  # `out` can still be None only with --json
            click.echo(json.dumps(_to_json(records), indent=2))
        else:
            from fedbucket.reports.render.serving import render_recorded  # imports Jinja, which --help does not need

            write_file(out, render_recorded(records), PAGE)
            if records.finished:
                for line in describe_answer(records.result):
                    click.echo(line, err=True)
            click.echo(out)


def _to_json(records: Recorded) -> dict[str, Any]:
    summary = records.fields
    exact_paths = [f"summary.{name}" for name in list_exact_fields(summary)]
    exact_paths += [f"rounds.{name}" for name in list_exact_round_fields(summary, records.rounds)]
    content: dict[str, Any] = {"summary": records.summary, "rounds": records.rounds}
    caveat = describe_exact_figures(summary, exact_paths)
    if caveat is not None:
        content["exact_figures"] = caveat
    return content
