"""`fedbucket cost`."""

import json
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from pathlib import Path

import click

from fedbucket.deployment.cloud.cost import (
    PRICES,
    CloudName,
    Item,
    Job,
    Prices,
    cloud_of,
    estimate_idle_month,
    estimate_round,
    list_left_out,
)
from fedbucket.protocol.settings import read_settings_file
from fedbucket.reports.runs.lookup import recorded
from fedbucket.ui.cli.naming import RUN, STUDY, NamingCommand, Renamed
from fedbucket.ui.cli.terminal import FILE, plain_errors


@click.command(name="cost", cls=NamingCommand)
@RUN
@STUDY
@click.option(
    "--parent",
    "--parent-cloud",
    "parent",
    cls=Renamed,
    shown="--parent-cloud",
    type=click.Choice(["gcp", "azure"]),
    default="gcp",
    help="The parent's cloud, if RUN does not record it.",
)
@click.option(
    "--clients",
    type=click.Choice(["gcp", "azure"]),
    default="gcp",
    help="The clients' cloud, if no inbox URL shows it.",
)
@click.option("--job", type=click.Choice(["cpu", "gpu"]), help="Clients train in container jobs, not in functions.")
@click.option(
    "--job-every",
    type=click.IntRange(min=1),
    metavar="MINUTES",
    help="Minutes between scheduled starts of the job  [default: the module's schedule]",
)
@click.option("--prices", type=FILE, default=PRICES, help="Your own prices  [default: list prices, with their date]")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def command(
    run: str,
    federation: str | None,
    parent: CloudName,
    clients: CloudName,
    job: str | None,
    job_every: int | None,
    prices: Path,
    as_json: bool,
) -> None:
    """Estimate the cloud cost of a round and of an idle month.

    RUN is a run's folder or its name under runs/. The figures are for its average round.
    A bucket does not record compute time, so its estimate leaves that out.
    """
    if job_every is not None and job is None:
        raise click.UsageError("--job-every needs --job cpu or --job gpu")
    if job is None:
        as_job = None
    else:
        as_job = Job(gpu=job == "gpu", every_minutes=job_every)
    with plain_errors():
        found = recorded(run, federation)
        known = read_settings_file(Prices, prices)
        where = cloud_of(run, parent)
        items = [
            *estimate_round(found, known, where, clients, run, as_job),
            *estimate_idle_month(known, where, clients, as_job),
        ]
        left_out = list_left_out(found, as_job)
        content = {"prices": known.date, "items": [asdict(item) for item in items], "left_out": left_out}
        click.echo(json.dumps(content, indent=2) if as_json else "\n".join(_in_words(items, known.date, left_out)))


def _in_words(items: Sequence[Item], date: str, left_out: Sequence[str]) -> Iterator[str]:
    """Yield the bill, one item a line, with a sum for each payer; at the end what is not in it."""
    yield f"US dollars, by prices of {date}"
    for of, payer in dict.fromkeys((item.of, item.payer) for item in items):
        mine = [item for item in items if (item.of, item.payer) == (of, payer)]
        yield f"{of}, {payer}: {sum(item.dollars for item in mine):.4f}"
        yield from (f"  {item.dollars:>9.4f}  {item.what}: {item.count}" for item in mine)
    yield f"not counted: {'; '.join(left_out)}"
