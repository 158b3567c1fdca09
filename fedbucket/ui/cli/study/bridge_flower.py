"""`fedbucket bridge flower`."""

from pathlib import Path

import click

from fedbucket.files import write_file
from fedbucket.output_kinds import NOTHING
from fedbucket.protocol.errors import SettingsError
from fedbucket.studies.create.bridges import flower_task
from fedbucket.ui.cli.terminal import plain_errors

_CHOOSE_PRIVACY = (
    "The app runs its own training loop, so single examples cannot be protected. Create its study with\n"
    "`fedbucket new STUDY --epsilon E --protect client`, which needs many sites, or with `--no-privacy`.\n"
)


@click.command(name="flower")
@click.argument("app", metavar="MODULE:APP", default="")
@click.option(
    "--out",
    type=click.Path(dir_okay=False, path_type=Path),
    default="task.py",
    show_default=True,
    help="Task file to write.",
)
def command(app: str, out: Path) -> None:
    """Wrap a Flower ClientApp as a task.

    MODULE:APP names the app as in pyproject.toml, such as quickstart.client_app:app. Run this in the folder of that
    pyproject.toml: its run config is copied into the task. A NumPyClient becomes a NumPy task, which needs no PyTorch.
    Differential privacy is supported only with unit "client".
    """
    with plain_errors():
        task = flower_task(app, Path("pyproject.toml"))
        if out.exists():
            raise SettingsError(str(out), ["already exists and was not changed: name another file with --out"])
        write_file(out, task, NOTHING)  # an earlier task may have been edited
        task_path = Path("..") / out  # as seen from a site's folder; an absolute path stays as it is
        click.echo(f"{out}\n")
        click.echo(_CHOOSE_PRIVACY)
        click.echo("next: name it in each client.toml, with the node config of that site:")
        click.echo(f'task = "{task_path.as_posix()}"')
        click.echo('data = "partition-id=0 num-partitions=2"')
