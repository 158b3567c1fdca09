"""`fedbucket emulate`."""

import shlex
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import click

from fedbucket.extras import require_extra
from fedbucket.learners.results.stored_notices import read_notices
from fedbucket.local.emulators.azure_tools import require_azure_tools
from fedbucket.local.emulators.run_folder import EmulatedRun, claim_folder
from fedbucket.local.progress import Progress
from fedbucket.protocol import system
from fedbucket.protocol.endings import describe_run_end
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.privacy.statement import SCRATCH_LEDGERS
from fedbucket.reports.content.run_summary import parse_run_summary
from fedbucket.reports.content.study_notices import add_study_notices
from fedbucket.reports.runs.folder import read_folder
from fedbucket.studies.propose.trial_text import describe_privacy
from fedbucket.ui.cli.brief import echo_lines, format_notices
from fedbucket.ui.cli.output.results import relative_path, results_in_words
from fedbucket.ui.cli.terminal import FEDERATION_FILE, INIT, plain_errors

if TYPE_CHECKING:
    from fedbucket.local.emulators.local_cloud import LocalCloud

_CLOUDS = {"gcp": "Google Cloud, under functions-framework", "azure": "Azure, under the Azure Functions runtime"}
_MAX_NARRATED_ROUNDS = 5  # a study up to this length gets a line per event
_MAX_LISTED_ROUNDS = 20  # a study up to this length gets a line per round
_ADVICE_AFTER_CTRL_C = (
    "the run's folder keeps what was uploaded. An unfinished study cannot resume. If its model was being scored, "
    "`fedbucket run` with the same FEDERATION and --out finishes that"
)


@click.command(name="emulate")
@click.argument("federation", type=FEDERATION_FILE)
@click.option("--cloud", type=click.Choice(list(_CLOUDS)), default="gcp", show_default=True, help="The cloud.")
@click.option("--out", type=click.Path(file_okay=False, path_type=Path), help="Run folder  [default: runs/NAME]")
@INIT
@click.option("--until-finished", is_flag=True, help="For a task or a table: exit when the study has ended.")
@click.option("--verbose", is_flag=True, help="Print every event of a long study, and the results in full.")
def command(
    federation: Path,
    cloud: Literal["gcp", "azure"],
    out: Path | None,
    init: Path | None,
    until_finished: bool,
    verbose: bool = False,
) -> None:
    """Run a study in a local cloud, and print its events.

    FEDERATION is a federation.toml, with the sites' settings in clients/ beside it. A storage emulator's events trigger
    the same functions that you would deploy. For a task or a table, each site trains in a function too. With trainer =
    "external", it waits for your scripts. Everything listens on 127.0.0.1, and the buckets demand a secret that the
    printed environment variable contains.

    A study of over 5 rounds shows the events of its first round, and then only its progress and any problem.

    It runs until Ctrl-C. You can then pass the run folder to `report` and `verify`. An earlier emulated run in that
    folder moves to earlier-N. Exits as `fedbucket run` does, and with 130 if it was stopped before the end.
    """
    with plain_errors(after=_ADVICE_AFTER_CTRL_C):
        system.refuse_on_windows("Emulating a cloud")
        folder = read_folder(federation)
        require_extra("emulators", folder.kind.run_extra)
        if until_finished and folder.settings.is_external:
            raise click.UsageError("--until-finished would stop the bucket before your scripts fetch the final model")
        if cloud == "azure":
            require_azure_tools()
        from fedbucket.local.emulators.local_cloud import LocalCloud  # imports the clouds' SDKs

        run = EmulatedRun((out or Path("runs") / folder.settings.name).resolve())
        with claim_folder(run, keep_earlier=True) as earlier_run_folder:
            echo_lines([f"Emulating {folder.settings.name} on this machine, as in {_CLOUDS[cloud]}"])
            if earlier_run_folder is not None:
                echo_lines([f"The earlier run is now in {_format_path(earlier_run_folder)}"])

            rounds = folder.settings.total_rounds
            is_brief = not verbose and rounds > _MAX_NARRATED_ROUNDS
            progress = Progress(sys.stdout, rounds) if is_brief and rounds > _MAX_LISTED_ROUNDS else None
            local = LocalCloud(folder, cloud, run, init, partial(_print_line, progress), progress, is_brief)
            with local.running():
                echo_lines(_describe_start(local, run))
                summary, was_interrupted = _follow_and_save(local, stops_on_failure=until_finished)
                with suppress(KeyboardInterrupt):  # the results are saved, so Ctrl-C is now a normal exit
                    echo_lines(_describe_end(local, run, summary, verbose))
                    if not until_finished and not was_interrupted:
                        when = ", once your scripts have the final model" if folder.settings.is_external else ""
                        click.echo(f"The run is saved. Press Ctrl-C to stop the emulator{when}.")
                        local.follow()  # keeps printing events until Ctrl-C
        raise SystemExit(parse_run_summary(summary).exit_status)


def _print_line(progress: Progress | None, line: str) -> None:
    if progress is not None:
        progress.end()
    echo_lines([line])


def _follow_and_save(local: "LocalCloud", stops_on_failure: bool) -> tuple[dict[str, Any], bool]:
    """Print events until the study ends, and save it. Return its summary, and whether Ctrl-C was pressed meanwhile."""
    is_external = local.federation.settings.is_external
    try:
        local.follow(stops_on_failure)
        click.echo("Saving the model and the report …" if is_external else "Scoring the model, and saving the run …")
        return local.save_results(), False
    except KeyboardInterrupt:
        if not is_external or not local.has_finished():
            raise
        # Scripts end before the run is saved, which invites this Ctrl-C.
        with suppress(OSError):  # the terminal may have closed
            click.echo("\nThe emulator stops once the run is saved. Press Ctrl-C again to stop without a report.")
        return local.save_results(), True


def _describe_start(local: "LocalCloud", run: EmulatedRun) -> Iterator[str]:
    settings = local.federation.settings
    yield f"  Bucket   {local.parent_bucket}"
    if settings.is_external:  # other runs print their guarantee with their results
        yield f"  Privacy  {describe_privacy(settings)}"
    yield f"  Logs     {_format_path(run.logs)}"
    yield f"To reach the bucket from another terminal, run `. {_format_path(run.environment_file)}`, or:"
    yield from (f"  {line}" for line in run.environment_file.read_text(encoding="utf-8").splitlines())
    if settings.is_external:
        yield "Waiting for your scripts, one for each of these settings files:"
        for client in settings.roster:
            client_file = run.client_files / f"{client}.toml"
            yield f"  {_format_path(client_file)}"


def _describe_end(local: "LocalCloud", run: EmulatedRun, summary: dict[str, Any], verbose: bool) -> Iterator[str]:
    """Yield a finished run's results or, for a study that scripts trained, its ending and its files."""
    settings = local.federation.settings
    if settings.is_external:
        fields = parse_run_summary(summary)
        assert fields.finished is not None, "results are saved after the run has ended"
        yield f"{settings.name}: {describe_run_end(fields.rounds or 0, str(fields.finished.reason))}"
        if fields.warning:
            yield Notice("abnormal-ending", fields.warning).line
        yield from format_notices(add_study_notices(settings, read_notices(summary)))
        if settings.uses_dp:
            yield SCRATCH_LEDGERS  # a note that the sites' real budgets were not charged
        yield f"  Model    {_format_path(run.model)}"
        if fields.best is not None:
            yield f"  Best     {_format_path(run.best_model)}, after round {fields.best.round}"
        yield f"  Report   {_format_path(run.report)}"
    else:
        yield results_in_words(run, summary, verbose)
    yield f"next: fedbucket verify {_format_path(run.path)}"


def _format_path(path: Path) -> str:
    return shlex.quote(str(relative_path(path)))
