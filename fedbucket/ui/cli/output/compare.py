"""`fedbucket compare`."""

import json
from pathlib import Path

import click

from fedbucket.protocol.visible import is_visible, visible
from fedbucket.reports.content import compared
from fedbucket.reports.runs.lookup import recorded
from fedbucket.ui.cli.naming import NamingCommand, study_option
from fedbucket.ui.cli.output.results import table
from fedbucket.ui.cli.terminal import plain_errors


@click.command(name="compare", cls=NamingCommand)
@click.argument("run", nargs=-1, required=True, metavar="(RUN... | --parent URL)")
@study_option(multiple=True, help="A federation or study to compare, of one RUN. Repeatable.")
@click.option(
    "--page", type=click.Path(dir_okay=False, path_type=Path), help="Also write an HTML page with the curves."
)
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def command(run: tuple[str, ...], page: Path | None, as_json: bool, federation: tuple[str, ...] = ()) -> None:
    """Compare the settings, results and ε of several runs.

    Each RUN is a run folder, its name under runs/, or a client.toml. To compare studies of
    one bucket, give one RUN and name each with --study. Gains are relative to the first run.
    """
    with plain_errors("report" if page else None):
        if federation and len(run) > 1:
            raise click.UsageError("with --study, give one RUN: the bucket or client.toml that has them all")
        names = list(dict.fromkeys(federation or run))
        if len(names) < 2:
            raise click.UsageError("name two runs or more, or one bucket with --study twice")
        found = compared.compare({name: recorded(run[0], name) if federation else recorded(name) for name in names})
        if page:
            from fedbucket.reports.render.compared_page import render  # here and not above: it imports Jinja

            page.write_text(render(found), encoding="utf-8")
        if as_json:
            text = json.dumps(found.in_json, indent=2, ensure_ascii=False)
        else:
            text = visible(in_words(found))
        click.echo(text if is_visible(text) else json.dumps(found.in_json, indent=2))


def in_words(found: compared.Compared) -> str:
    """Return the comparison as tables, and what a reader of the figures must know."""
    lines = table(compared.results_table(found))[1:]
    if found.settings:
        lines += ["", "settings that differ", *table(compared.settings_table(found))[1:]]
    else:
        lines += ["", "no setting differs"]
    return "\n".join([*lines, "", *compared.notes(found)])
