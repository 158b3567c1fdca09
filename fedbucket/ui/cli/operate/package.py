"""`fedbucket package`."""

from pathlib import Path
from zipfile import is_zipfile

import click

from fedbucket.deployment.cloud.packaging import describe_excess, package, unpacked
from fedbucket.deployment.cloud.requirements import list_requirements
from fedbucket.protocol.documents import sha256
from fedbucket.ui.cli.terminal import FILE, TASK, plain_errors


@click.command(name="package")
@click.argument("cloud", type=click.Choice(["gcp", "azure"]))
@click.option(
    "--out",
    type=click.Path(file_okay=False, path_type=Path),
    default=Path("dist"),
    show_default=True,
    help="Output folder.",
)
@click.option(
    "--libraries",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Azure client: the folder written by deploy/azure-libraries.sh.",
)
@click.option(
    "--parent-libraries",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Azure parent: the folder written by deploy/azure-libraries.sh --parent.",
)
@click.option(
    "--requirements",
    type=FILE,
    help="Google Cloud client: a requirements file for the task's other imports.",
)
@click.option("--task", "tasks", type=TASK, multiple=True, help="A task's file or folder, or `table`. Repeatable.")
@click.option("--tables", is_flag=True, help="Build a client for the table studies that need no PyTorch.")
@click.option("--encoders", is_flag=True, help="Build a client that runs pretrained encoders, for images and text.")
def command(
    cloud: str,
    out: Path,
    libraries: Path | None,
    requirements: Path | None,
    tasks: tuple[Path, ...],
    tables: bool = False,
    encoders: bool = False,
    parent_libraries: Path | None = None,
) -> None:
    """Build the cloud functions as deployable zips.

    Writes CLOUD-parent.zip and, with --task, --tables or --encoders, CLOUD-client.zip. Agreements name a packaged task
    by its file or folder name. Its own modules are included. A client with only NumPy tasks gets no PyTorch. Builds are
    reproducible. An Azure client needs --libraries, because Azure's remote build is limited to one minute.
    """
    if tables and (tasks or requirements or encoders):
        raise click.UsageError(
            "--tables builds a client without PyTorch: leave out --task, --requirements and --encoders"
        )
    if libraries and (cloud != "azure" or not (tasks or tables or encoders)):
        raise click.UsageError("--libraries are for a client in Azure: expected azure, and a --task or --tables")
    if requirements and (cloud != "gcp" or not (tasks or encoders)):
        raise click.UsageError(
            "--requirements are for a client in Google Cloud: expected gcp, and a --task; for Azure hand them to "
            "deploy/azure-libraries.sh"
        )
    if parent_libraries and cloud != "azure":
        raise click.UsageError("--parent-libraries applies only to Azure: Google Cloud installs them itself")
    parent = out / f"{cloud}-parent.zip"
    client = out / f"{cloud}-client.zip"
    with plain_errors():
        lost = bool(tasks or tables or encoders) and not libraries and is_zipfile(client) and unpacked(client)[1]
        parent_had_libraries = is_zipfile(parent) and unpacked(parent)[1]
        zips = package(cloud, out, tasks, libraries, requirements, tables, encoders, parent_libraries=parent_libraries)
        for written in zips:
            click.echo(f"{sha256(written.read_bytes())}  {written}")
    for declared in list_requirements(tasks) if cloud == "azure" else ():
        click.echo(f"Azure does not install {declared}: hand it to deploy/azure-libraries.sh.", err=True)
    if libraries:
        _tell_size(client)
        if not (libraries / "pyarrow").is_dir():
            click.echo(
                f"warning: {libraries} lacks pyarrow, so this client cannot read Parquet. "
                "Run deploy/azure-libraries.sh again.",
                err=True,
            )
    if parent_had_libraries and not parent_libraries:
        click.echo(f"{parent} held libraries, and holds none now: add them again with --parent-libraries.", err=True)
    if lost:
        click.echo(f"{client} held libraries, and holds none now: add them again with --libraries.", err=True)


def _tell_size(client: Path) -> None:
    excess = describe_excess(client)
    if excess is None:
        click.echo(f"{client} has {unpacked(client)[0] / 1e6:.0f} MB when it is unpacked.")
    else:
        click.echo(f"warning: {excess}.", err=True)
