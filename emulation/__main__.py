"""`python -m emulation FEDERATION`: run a federation across emulated clouds, and compare it with a one-process run."""

from pathlib import Path

import click

from fedbucket.local.emulators.placement import Cloud
from fedbucket.ui.cli.study.emulators import run_on_emulators


@click.command()
@click.argument("federation", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option(
    "--parent", type=click.Choice(["gcp", "azure"]), default="gcp", show_default=True, help="The coordinator's cloud."
)
@click.option("--out", type=click.Path(file_okay=False, path_type=Path), help="The run's folder  [default: runs/NAME]")
@click.option("--init", type=click.Path(exists=True, dir_okay=False, path_type=Path), help="Weights to start from.")
@click.option("--chaos", type=int, metavar="SEED", help="Deliver events twice, late, out of order.")
@click.option("--json", "as_json", is_flag=True, help="Print summary.json, and nothing else, on standard output.")
def main(
    federation: Path, parent: Cloud, out: Path | None, init: Path | None, chaos: int | None, as_json: bool
) -> None:
    """Run FEDERATION, a federation.toml, across emulated clouds.

    The coordinator runs in the cloud that --parent names. The last site runs on its own machine, and the other sites
    are spread over Google Cloud and Azure.
    """
    run_on_emulators(federation, parent, out, init, chaos, as_json)


if __name__ == "__main__":
    main()
