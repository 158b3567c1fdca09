"""`fedbucket statistics`."""

import json
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from fedbucket.protocol.settings.tables.cohort import Baseline
from fedbucket.protocol.settings.tables.models import COUNTS_EPSILON, STATISTICS_EPSILON
from fedbucket.protocol.shell import format_command
from fedbucket.reports.render.text import describe_result
from fedbucket.ui.cli.brief import echo_lines, format_notices, wrap
from fedbucket.ui.cli.naming import find_deployed_bucket
from fedbucket.ui.cli.output.results import describe_privacy, relative_path
from fedbucket.ui.cli.terminal import FEDERATION_FILE, plain_errors
from fedbucket.wording import count


@click.command(name="statistics")
@click.argument("federation", type=FEDERATION_FILE, required=False)
@click.option(
    "--epsilon",
    type=float,
    default=STATISTICS_EPSILON,
    help=f"ε of these counts, in the study's unit.  [default: {STATISTICS_EPSILON:g}, with --counts {COUNTS_EPSILON}]",
)
@click.option("--out", type=click.Path(file_okay=False, path_type=Path), help="Run folder  [default: runs/NAME]")
@click.option("--json", "as_json", is_flag=True, help="Print only JSON on standard output.")
@click.option("--parent", metavar="URL", help="Instead of FEDERATION: the bucket of a finished statistics study.")
@click.option("--study", metavar="NAME", help="With --parent: the study, if the bucket holds several.")
@click.option("--means", is_flag=True, help="Measure the baseline table's means instead of estimating them from bins.")
@click.option("--by", metavar="COLUMN", help="Group the baseline table by this category. Implies --means.")
@click.option("--per-site", is_flag=True, help="Also give each site's own figures, without secure aggregation.")
@click.option("--counts", "only_counts", is_flag=True, help="Only count the eligible rows or persons, in one round.")
@click.option("--forecast", "only_forecast", is_flag=True, help="Only print the expected margins, and charge nothing.")
def command(
    federation: Path | None,
    epsilon: float,
    out: Path | None,
    as_json: bool,
    parent: str | None = None,
    study: str | None = None,
    means: bool = False,
    by: str | None = None,
    per_site: bool = False,
    only_counts: bool = False,
    only_forecast: bool = False,
) -> None:
    """Compute histograms, ranges and a baseline table.

    FEDERATION is a federation.toml with a [table]. Its sites run on this machine, and the counts are charged to their
    privacy ledgers. Ranges and levels listed as `learned` are replaced in FEDERATION by differentially private ones.
    Agreed values are kept. A study without privacy gets an exact table, with standard deviations. With --parent, prints
    what a study of `start --statistics` has released, and charges nothing.
    """
    context = click.get_current_context()
    if federation is None and parent is None:
        parent = find_deployed_bucket()
    _check_options({**context.params, "parent": parent})
    if only_counts and context.get_parameter_source("epsilon") is ParameterSource.DEFAULT:
        epsilon = COUNTS_EPSILON
    baseline = None
    if means or by:
        baseline = Baseline(by=by or None)

    with plain_errors(extra="tables"):
        from fedbucket.local.statistics import describe, describe_published, forecast
        from fedbucket.reports.runs.lookup import parent_bucket

        # Show the expected margins before any budget is spent.
        if federation is not None and not only_counts:
            margin_forecast = forecast(federation, epsilon, baseline, per_site)
            lines = [] if as_json else wrap(margin_forecast.precision or "")
            lines += format_notices(margin_forecast.notices)  # also with --json, whose result lacks these warnings
            if only_forecast:
                echo_lines(lines or ["Without differential privacy, the figures are exact."])
                return
            if lines:
                click.echo("\n".join(lines), err=True)

        if federation is not None:
            progress_stream = None if as_json else sys.stderr
            # `describe` runs the study, charges the sites' ledgers, and may update federation.toml.
            description = describe(
                federation, epsilon, out, progress_stream, baseline, per_site=per_site, only_counts=only_counts
            )
            export_arguments = [str(relative_path(description.folder or Path()))]
        else:
            store, name = parent_bucket(str(parent), study)
            description = describe_published(store, name, out or Path("runs") / name)
            export_arguments = ["--parent", str(parent), "--study", name, "--out", str(description.page.parent)]
        if as_json:
            notices = [notice.to_json() for notice in description.recorded.result.notices]
            click.echo(json.dumps(description.content | {"notices": notices}, indent=2, ensure_ascii=False))
            return
        echo_lines([*describe_result(description.recorded.result), ""])
        echo_lines(_describe_changes(description.content, federation))
        echo_lines(describe_privacy(description.recorded, verbose=True))
        echo_lines([f"Report   {relative_path(description.page)}"])
        echo_lines(format_command("next: ", ["fedbucket", "export", *export_arguments, "--to", "docx"]))


def _check_options(options: Mapping[str, Any]) -> None:
    """Raise UsageError for options that contradict each other."""
    parent = options["parent"]
    only_counts = options["only_counts"]
    asks_for_means = options["means"] or options["by"]
    num_sources = sum(source is not None for source in (options["federation"], parent))
    has_study_without_parent = options["study"] and not parent
    if num_sources != 1 or has_study_without_parent:
        raise click.UsageError("expected either FEDERATION, or --parent URL with an optional --study")
    chooses_figures = asks_for_means or options["per_site"] or only_counts
    if parent and chooses_figures:
        raise click.UsageError(
            "a finished study cannot be regrouped: propose one with `start --statistics --by COLUMN`"
        )
    if only_counts and asks_for_means:
        raise click.UsageError("--counts takes neither --means nor --by")
    conflicts_with_forecast = parent or only_counts or options["as_json"]
    if options["only_forecast"] and conflicts_with_forecast:
        raise click.UsageError("--forecast takes none of --parent, --counts and --json")


def _describe_changes(content: Mapping[str, Any], federation: Path | None) -> Iterator[str]:
    """Yield which columns got differentially private ranges and levels in federation.toml, and which did not."""
    if content["replaced"]:
        yield f"{federation}: {count(len(content['replaced']), 'column')} now with ranges and levels from the counts"
    replaced_columns = (content["columns"][name] for name in content["replaced"])
    if any(column["kind"] == "category" for column in replaced_columns):
        yield (
            'Levels that are too rare to detect under the noise now count as "other". '
            "Publishing the remaining levels' names costs at most a further δ."
        )
    if content["learned"]:
        yield (
            "These columns have too few rows for private estimates, so their ranges or levels still come from the data "
            f"without noise: {', '.join(content['learned'])}"
        )
