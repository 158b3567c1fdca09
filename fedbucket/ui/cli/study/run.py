"""`fedbucket run`."""

import json
import sys
from functools import partial
from pathlib import Path
from typing import Any

import click

from fedbucket.extras import require_extra
from fedbucket.protocol.endings import AS_INTENDED, worst_status
from fedbucket.protocol.privacy.statement import SCRATCH_LEDGERS
from fedbucket.protocol.settings import FederationSettings
from fedbucket.reports.content.compared import compare
from fedbucket.reports.content.run_summary import parse_run_summary
from fedbucket.reports.runs.folder import RunFolder, read_folder, read_folder_settings
from fedbucket.reports.runs.lookup import read_recorded_run
from fedbucket.reports.runs.started_run import find_run_to_resume
from fedbucket.tables.formats.progress import show_reading
from fedbucket.ui.cli.changes import parse_change
from fedbucket.ui.cli.output.compare import format_comparison
from fedbucket.ui.cli.output.results import results_in_words
from fedbucket.ui.cli.study.emulators import run_on_emulators
from fedbucket.ui.cli.terminal import FEDERATION_FILE, INIT, plain_errors

_TUNING_WARNING = "tuning settings on private data is outside any privacy guarantee: no ledger counts it"

# Printed after Ctrl-C, in place of the usual advice to rerun the command.
_CANNOT_RESUME = "its models were in memory and are lost, and a simulation cannot resume: rerun with another --out"


@click.command(name="run")
@click.argument("federation", type=FEDERATION_FILE)
@click.option("--out", type=click.Path(file_okay=False, path_type=Path), help="Run folder  [default: runs/NAME]")
@INIT
@click.option("--chaos", type=int, metavar="SEED", help="Inject duplicate, late and reordered events, and failures.")
@click.option("--simulate", is_flag=True, help="Keep the buckets in memory: for studies with many small sites.")
@click.option(
    "--emulators",
    type=click.Choice(["gcp", "azure"]),
    is_flag=False,
    flag_value="gcp",
    help="Run across emulated clouds, with the coordinator in gcp (default) or azure.",
)
@click.option("--no-baselines", is_flag=True, help="Skip the local-only and pooled baselines.")
@click.option(
    "--set",
    "changed",
    multiple=True,
    metavar="SETTING=VALUE",
    help="Override a setting, such as train.learning_rate=0.1.",
)
@click.option("--rounds", type=click.IntRange(1), metavar="N", help="The same as --set rounds=N.")
@click.option("--seeds", type=click.IntRange(2), metavar="N", help="Run with seeds 0 to N − 1 and compare the results.")
@click.option("--charge-ledgers", is_flag=True, help="Charge the ledger in each site's `state`, not a scratch one.")
@click.option("--verbose", is_flag=True, help="Print every table, the methods, and what ε does not cover.")
@click.option("--json", "as_json", is_flag=True, help="Print only JSON: summary.json, or the comparison of seeds.")
def command(
    federation: Path,
    out: Path | None,
    init: Path | None,
    chaos: int | None,
    simulate: bool,
    emulators: str | None,
    no_baselines: bool,
    changed: tuple[str, ...],
    rounds: int | None,
    seeds: int | None,
    as_json: bool,
    charge_ledgers: bool = False,
    verbose: bool = False,
) -> None:
    """Run a study and all its sites on this machine.

    FEDERATION is a federation.toml, with the sites' settings in clients/ beside it. Rerun the command to resume an
    interrupted run. A run with --simulate keeps only its results and cannot resume. A run with --set gets its own
    folder. To follow the run in a browser, use `fedbucket watch NAME --web` in another terminal.

    Exits with 0 if the run finished and every site contributed to some round, with 4 if some site never did, and with 1
    after an error or three void rounds in a row.
    """
    if charge_ledgers and any([simulate, seeds, emulators]):
        raise click.UsageError("--charge-ledgers cannot be combined with --simulate, --seeds or --emulators")
    if emulators:
        has_unsupported_option = any([simulate, no_baselines, changed, rounds, seeds, verbose])
        if has_unsupported_option:
            raise click.UsageError("--emulators can be combined only with --out, --init, --chaos and --json")
        run_on_emulators(federation, emulators, out, init, chaos, as_json)
        return

    progress_stream = None if as_json else sys.stderr
    error_handler = plain_errors(after=_CANNOT_RESUME) if simulate else plain_errors()
    with error_handler, show_reading(progress_stream):
        changes = _parse_changes(changed, rounds)
        started = find_run_to_resume(federation, out, changes)
        require_extra(read_folder(federation, changes, started).kind.run_extra)
        from fedbucket.local.progress import log_above_progress_line  # lazy: keeps --help fast
        from fedbucket.local.run import run_federation

        if seeds and "train.seed" in changes:
            raise click.UsageError("expected --seeds or --set train.seed, not both")
        if changes:
            click.echo(_TUNING_WARNING, err=True)
        log_above_progress_line()

        run_once = partial(
            run_federation,
            federation,
            init=init,
            chaos=chaos,
            show=progress_stream,
            baselines=not no_baselines,
            simulate=simulate,
            own_process="torch" not in sys.modules,  # lets a simulation configure torch's memory allocator
            charge_ledgers=charge_ledgers,
            announce=None if seeds else partial(_print_results, as_json=as_json, verbose=verbose),
        )
        folders = []
        statuses = []
        for run_out, run_changes in _plan_runs(out, changes, seeds):
            folder, summary = run_once(out=run_out, changes=run_changes)
            folders.append(folder)
            statuses.append(parse_run_summary(summary).exit_status or AS_INTENDED)
        if seeds:
            settings, _ = read_folder_settings(federation, changes)
            click.echo(_compare_seeds(folders, settings, as_json))
        raise SystemExit(worst_status(statuses))


def _parse_changes(assignments: tuple[str, ...], rounds: int | None) -> dict[str, Any]:
    """Return the settings that --set and --rounds override, by their dotted names."""
    changes = dict(parse_change(assignment) for assignment in assignments)
    if rounds:
        changes["rounds"] = rounds
    return changes


def _plan_runs(
    out: Path | None, changes: dict[str, Any], seeds: int | None
) -> list[tuple[Path | None, dict[str, Any]]]:
    """Return the output folder and the changed settings of each run."""
    if not seeds:
        return [(out, changes)]
    runs = []
    for seed in range(seeds):
        seed_out = out / f"seed-{seed}" if out else None
        runs.append((seed_out, changes | {"train.seed": seed}))
    return runs


def _print_results(folder: RunFolder, summary: dict[str, Any], as_json: bool, verbose: bool) -> None:
    click.echo(json.dumps(summary, indent=2) if as_json else results_in_words(folder, summary, verbose))


def _compare_seeds(runs: list[RunFolder], settings: FederationSettings, as_json: bool) -> str:
    """Return the comparison of the seeds' runs, and their combined privacy cost."""
    from fedbucket.local.run import composed_guarantee

    recorded_runs = {}
    for seed, run in enumerate(runs):
        recorded_runs[f"seed {seed}"] = read_recorded_run(str(run.path))
    comparison = compare(recorded_runs)
    guarantee = composed_guarantee(settings, len(runs))
    cost = None
    if guarantee:
        epsilon, statement = guarantee
        cost = {"epsilon": epsilon, "statement": statement, "ledgers": "scratch"}
    if as_json:
        return json.dumps(comparison.in_json | {"composed": cost}, indent=2)

    lines = [format_comparison(comparison)]
    if cost:
        lines += [f"all {len(runs)} runs together: {cost['statement']}", SCRATCH_LEDGERS]
    lines += [f"results: {run.path}" for run in runs]
    return "\n".join(lines)
