"""`fedbucket run --emulators`: run a study on local emulators of the clouds."""

import json
import sys
from pathlib import Path
from typing import Literal

import click

from fedbucket.reports.content.run_summary import parse_run_summary
from fedbucket.ui.cli.output.results import results_in_words
from fedbucket.ui.cli.terminal import plain_errors

_ADVICE_AFTER_CTRL_C = "an emulated run cannot resume. If its rounds were over, rerun without --emulators to score it"


def run_on_emulators(
    federation: Path, parent: str, out: Path | None, init: Path | None, chaos: int | None, as_json: bool
) -> None:
    """Run a study across emulated clouds, print its results, and exit with its status.

    Args:
        parent: the coordinator's cloud, "gcp" or "azure".
        chaos: the seed for injecting duplicate, late and reordered events; None injects none.
    """
    with plain_errors(extra="emulators", after=_ADVICE_AFTER_CTRL_C):
        from fedbucket.local.emulators.run import run_emulated  # imports the clouds' SDKs
        from fedbucket.local.progress import log_above_progress_line

        log_above_progress_line()
        progress_stream = None if as_json else sys.stderr
        cloud: Literal["gcp", "azure"] = "azure" if parent == "azure" else "gcp"
        folder, summary = run_emulated(federation, cloud, out, init, chaos, progress_stream)
        click.echo(json.dumps(summary, indent=2) if as_json else results_in_words(folder, summary))
        raise SystemExit(parse_run_summary(summary).exit_status)
