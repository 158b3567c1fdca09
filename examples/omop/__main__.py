"""`python -m examples.omop`: extract a cohort from three OMOP databases, count it, describe it and fit odds ratios."""

import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

import click

from examples.omop.databases import METFORMIN_ODDS_RATIO, generate_database

PERSONS = {"basel": 4000, "genoa": 3000, "lyon": 2000}
QUERY = Path(__file__).with_name("cohort.sql")


def run_command(folder: Path, line: str, **variables: str) -> None:
    """Print a fedbucket command, and run it in `folder` with these additional environment variables."""
    click.echo(f"\n$ fedbucket {line}")
    command = [sys.executable, "-m", "fedbucket", *shlex.split(line)]
    status = subprocess.run(command, cwd=folder, env=os.environ | variables, stdin=subprocess.DEVNULL).returncode
    if status:
        raise click.ClickException(f"the command ended with status {status}")


def run_analyses(folder: Path, urls: Mapping[str, str], is_private: bool) -> None:
    """Fill each site's empty database, extract its cohort into `folder`, and run the three analyses there."""
    shutil.copy(QUERY, folder)
    for seed, (site, url) in enumerate(urls.items(), start=1):
        generate_database(url, PERSONS[site], seed)
        run_command(folder, f"extract cohort.sql --out {site}.parquet", FEDBUCKET_DATABASE_URL=url)
    tables = " ".join(f"{site}.parquet" for site in urls)
    options = "--model glm --target admitted --main-input metformin --noun patient"
    options += " --reference metformin=no --reference heart_failure=no --reference sex=female"
    if not is_private:
        options += " --no-privacy"
    run_command(folder, f"new diabetes --from {tables} {options}")
    run_command(folder, "statistics diabetes/federation.toml --counts --out count")
    run_command(folder, "statistics diabetes/federation.toml --by metformin --out baseline")
    run_command(folder, "run diabetes/federation.toml --out odds-ratios")


@click.command()
@click.option("--out", type=click.Path(file_okay=False, path_type=Path), default=Path("runs/omop"))
@click.option("--no-privacy", is_flag=True, help="Compute exact results, which equal those of the pooled extracts.")
def main(out: Path, no_privacy: bool) -> None:
    """Run the example on three SQLite files."""
    if out.exists():
        raise click.ClickException(f"{out} exists already: remove it, or name another folder with --out")
    out.mkdir(parents=True)
    run_analyses(out, {site: f"sqlite:///{out.resolve() / site}.db" for site in PERSONS}, is_private=not no_privacy)
    click.echo(f"\nThe data were generated with an odds ratio of {METFORMIN_ODDS_RATIO} for metformin. Files: {out}")


if __name__ == "__main__":
    main()
