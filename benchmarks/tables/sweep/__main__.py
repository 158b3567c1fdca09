"""Run default table studies through the commands on public tables that nobody chose, and judge every figure.

    python -m benchmarks.tables.sweep --seed 1 --tables 100 --log sweep.jsonl [--json OUT]

An exact figure must equal that of statsmodels or pandas on the pooled rows, a private interval should contain it, and
the predictions must add up to within a quarter of the observed total. The seed fixes the tables, sites, targets and
inputs, but not the noise or the held-out rows. A table takes about 15 seconds.
"""

import json
import os
import warnings
from contextlib import chdir
from pathlib import Path
from tempfile import TemporaryDirectory

import click

from benchmarks.printing import publish
from benchmarks.tables.sweep.analyses import Analysis, analyse
from benchmarks.tables.sweep.draws import Draw, draw_analysis, list_tables
from benchmarks.tables.sweep.figures import Figure
from benchmarks.tables.sweep.rates import summarise


def read_log(log: Path) -> dict[str, list[Analysis]]:
    """Return the analyses of each table that an earlier call has finished."""
    tables = {}
    for line in log.read_text(encoding="utf-8").splitlines():
        name, analyses = json.loads(line)
        tables[name] = [
            Analysis(title, flags, failures, [Figure(*figure) for figure in figures])
            for title, flags, failures, figures in analyses
        ]
    return tables


def analyse_in_scratch(draw: Draw) -> list[Analysis]:
    """Return a table's analyses. Their files, runs and privacy ledgers are deleted."""
    with TemporaryDirectory() as scratch, chdir(scratch):
        os.environ["XDG_STATE_HOME"] = str(Path(scratch) / "state")
        return list(analyse(draw))


@click.command()
@click.argument("names", nargs=-1, metavar="[PACKAGE/TABLE]...")
@click.option("--seed", default=1, show_default=True)
@click.option("--tables", default=100, show_default=True, help="How many tables the log should hold.")
@click.option("--log", type=click.Path(path_type=Path), required=True, help="An interrupted sweep resumes from it.")
@click.option("--json", "out", type=click.Path(path_type=Path))
def main(names: tuple[str, ...], seed: int, tables: int, log: Path, out: Path | None) -> None:
    """Print the rates of the named tables, or else of random ones."""
    warnings.filterwarnings("ignore", module="statsmodels|pandas|numpy|benchmarks")
    log.touch()
    finished = set(read_log(log))
    for name in names or list_tables(seed):
        if len(finished) >= tables:
            break
        draw = None if name in finished else draw_analysis(name, seed)
        if draw is None:
            continue
        line = json.dumps([name, analyse_in_scratch(draw)], default=float)
        with log.open("a", encoding="utf-8") as file:
            print(line, file=file)
        finished.add(name)
        click.echo(f"{len(finished)}: {name}", err=True)
    publish(summarise(read_log(log)), out)


if __name__ == "__main__":
    main()
