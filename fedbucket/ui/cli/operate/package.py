"""`fedbucket package`: build the cloud functions as deployable zips."""

from pathlib import Path
from zipfile import is_zipfile

import click

from fedbucket.deployment.cloud.packaging import describe_excess, measure_unpacked, package
from fedbucket.deployment.cloud.requirements import list_requirements
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.notices import Notice
from fedbucket.ui.cli.brief import echo_notice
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
    help="Azure site: the folder written by deploy/azure-libraries.sh.",
)
@click.option(
    "--parent-libraries",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Azure coordinator: the folder written by deploy/azure-libraries.sh --parent.",
)
@click.option(
    "--requirements",
    type=FILE,
    help="Google Cloud site: a requirements file for the task's other imports.",
)
@click.option("--task", "tasks", type=TASK, multiple=True, help="A task's file or folder, or `table`. Repeatable.")
@click.option("--tables", is_flag=True, help="Build a site's package for the table studies that need no PyTorch.")
@click.option(
    "--encoders", is_flag=True, help="Build a site's package that runs pretrained encoders, for images and text."
)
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
    by its file or folder name. The task's own modules are included, and PyTorch is left out if all tasks use NumPy.
    Builds are reproducible. An Azure site needs --libraries, because Azure's remote build is limited to one minute.
    """
    has_tasks_or_encoders = bool(tasks or encoders)
    conflicts_with_tables = has_tasks_or_encoders or requirements is not None
    if tables and conflicts_with_tables:
        raise click.UsageError(
            "--tables builds a package without PyTorch: leave out --task, --requirements and --encoders"
        )
    builds_client = has_tasks_or_encoders or tables
    builds_azure_client = cloud == "azure" and builds_client
    if libraries and not builds_azure_client:
        raise click.UsageError("--libraries are for a site in Azure: expected azure, and a --task or --tables")
    accepts_requirements = cloud == "gcp" and has_tasks_or_encoders
    if requirements and not accepts_requirements:
        raise click.UsageError(
            "--requirements are for a site in Google Cloud: expected gcp, and a --task; for Azure hand them to "
            "deploy/azure-libraries.sh"
        )
    if parent_libraries and cloud != "azure":
        raise click.UsageError("--parent-libraries applies only to Azure: Google Cloud installs them itself")

    parent_zip = out / f"{cloud}-parent.zip"
    client_zip = out / f"{cloud}-client.zip"
    with plain_errors():
        # Look into the zips of any earlier build now, before `package` overwrites them.
        client_loses_libraries = builds_client and not libraries and _has_libraries(client_zip)
        parent_loses_libraries = _has_libraries(parent_zip) and not parent_libraries
        zips = package(cloud, out, tasks, libraries, requirements, tables, encoders, parent_libraries=parent_libraries)
        for path in zips:
            click.echo(f"{sha256(path.read_bytes())}  {path}")

    if cloud == "azure":
        _report_azure_client(client_zip, tasks, libraries)
    if parent_loses_libraries:
        click.echo(
            f"{parent_zip} held libraries, and holds none now: add them again with --parent-libraries.", err=True
        )
    if client_loses_libraries:
        click.echo(f"{client_zip} held libraries, and holds none now: add them again with --libraries.", err=True)
    elif builds_azure_client and not libraries:
        problem = f"{client_zip} has no libraries, and Azure's one-minute build may be too short to install them."
        echo_notice(Notice("cloud-setup", problem, remedy="Add --libraries, or deploy with `fedbucket join --cloud`."))


def _has_libraries(path: Path) -> bool:
    if not is_zipfile(path):
        return False
    _, has_libraries = measure_unpacked(path)
    return has_libraries


def _report_azure_client(client_zip: Path, tasks: tuple[Path, ...], libraries: Path | None) -> None:
    """Print the package's size, and the libraries that it may lack."""
    for requirements in list_requirements(tasks):
        click.echo(f"Azure does not install {requirements}: hand it to deploy/azure-libraries.sh.", err=True)
    if libraries is None:
        return

    size_warning = describe_excess(client_zip)
    if size_warning is None:
        size, _ = measure_unpacked(client_zip)
        click.echo(f"{client_zip} has {size / 1e6:.0f} MB when it is unpacked.")
    else:
        echo_notice(Notice("cloud-setup", size_warning))
    if not (libraries / "pyarrow").is_dir():
        problem = f"{libraries} lacks pyarrow, so this site's functions cannot read Parquet."
        echo_notice(Notice("cloud-setup", problem, remedy="Run deploy/azure-libraries.sh again."))
