"""`fedbucket sheet`."""

import time
from pathlib import Path

import click

from fedbucket.files import require_replaceable
from fedbucket.output_kinds import PAGE
from fedbucket.protocol.settings import read_federation
from fedbucket.studies.approve.review_sheet import write_draft_sheet
from fedbucket.ui.cli.terminal import FEDERATION_FILE, plain_errors


@click.command(name="sheet")
@click.argument("federation", type=FEDERATION_FILE)
@click.option("--purpose", metavar="TEXT", help="Why the study is run.")
@click.option("--coordinator", metavar="NAME", help="The coordinating organisation.")
@click.option(
    "--out",
    type=click.Path(dir_okay=False, path_type=Path),
    help="The HTML file  [default: draft-NAME.html beside FEDERATION]",
)
def command(federation: Path, purpose: str | None, coordinator: str | None, out: Path | None) -> None:
    """Write the approval sheet of a draft, for an ethics board.

    FEDERATION is a federation.toml. The printable page describes the model, its columns, the privacy guarantee and what
    is kept. It needs no consortium and reads no data.
    """
    if out is not None and out.suffix not in {".html", ".htm"}:
        raise click.UsageError(f"--out: expected a file name that ends in .html, got {str(out)!r}")
    with plain_errors(extra="report"):
        draft = read_federation(federation)
        if draft.study is not None:  # the draft has a [study] section, which supplies the defaults
            purpose = purpose or draft.study.purpose
            coordinator = coordinator or draft.study.coordinator
        path = out or federation.with_name(f"draft-{draft.name}.html")
        require_replaceable(path, PAGE)
        write_draft_sheet(path, draft, purpose, coordinator, time.time())
        click.echo(path)
