"""Train Flower's PyTorch quickstart app with fedbucket and with Flower's simulation, and compare the accuracies.

    python -m benchmarks.bridge

The app is the template from Flower 1.23, the last release whose package includes it. The app's client runs unchanged.
"""

import json
import os
import subprocess
import sys
from contextlib import chdir
from pathlib import Path
from string import Template
from tempfile import TemporaryDirectory
from typing import Any
from zipfile import ZipFile

import click

from benchmarks.environments import flower_simulation_python
from benchmarks.training.flower_quickstart import CLIENTS, CONFIG, TRAINED
from fedbucket.ui.cli import main as fedbucket

_RELEASE = "flwr==1.23.0"
_TEMPLATES = "flwr/cli/new/templates/app/code"
# The stand-ins for the app's data libraries: each file, and the names that it imports from `flower_quickstart`.
_STAND_INS = {
    "flwr_datasets/__init__.py": "FederatedDataset",
    "flwr_datasets/partitioner.py": "IidPartitioner",
    "torchvision/__init__.py": "images",  # unused: this file only makes the folder a package
    "torchvision/transforms.py": "Compose, Normalize, ToTensor",
}
_FEDERATION = """name = "quickstart"
rounds = {rounds}
[round]
quorum = {clients}
deadline = "1h"
[train]
learning_rate = 0.001
[privacy]
mechanism = "none"
"""
_CLIENT = """id = "node-{number}"
data = "partition-id={number} num-partitions={clients}"
[[agreement]]
federation = "quickstart"
task = "../task.py"
mechanisms = ["none"]
"""


def write_app(folder: Path, cache: Path) -> None:
    """Write Flower's template to `folder`/quickstart, with stand-ins for the libraries that would download its data."""
    wheels = list(cache.glob("flwr-1.23*.whl"))
    if not wheels:
        pip = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", "--dest", str(cache), _RELEASE]
        subprocess.run(pip, check=True)
        wheels = list(cache.glob("flwr-1.23*.whl"))
    files = {
        name: f"from benchmarks.training.flower_quickstart import {names}  # noqa\n"
        for name, names in _STAND_INS.items()
    }
    with ZipFile(wheels[0]) as wheel:
        for name, module in (("client", "client_app"), ("task", "task")):
            template = Template(wheel.read(f"{_TEMPLATES}/{name}.pytorch.py.tpl").decode())
            text = template.substitute(project_name="quickstart", framework_str="PyTorch", import_name="quickstart")
            files[f"quickstart/{module}.py"] = text
    config = "\n".join(f"{name} = {value}" for name, value in CONFIG.items())
    files["pyproject.toml"] = f"[tool.flwr.app.config]\n{config}\n"
    _write(folder, files)


def write_federation(folder: Path, rounds: int) -> None:
    """Write the settings of all parties, and let `fedbucket bridge flower` write the task."""
    settings = _FEDERATION.format(rounds=rounds, clients=CLIENTS)
    files = {}
    examples = TRAINED * 4 // 5 // CLIENTS  # the clients share TRAINED images, and the app holds out a fifth
    for number in range(CLIENTS):
        settings += f'\n[[client]]\nid = "node-{number}"\nexamples = {examples}\n'
        files[f"clients/node-{number}.toml"] = _CLIENT.format(number=number, clients=CLIENTS)
    _write(folder, files | {"federation.toml": settings})
    command = ["bridge", "flower", "quickstart.client_app:app", "--out", str(folder / "task.py")]
    fedbucket(command, standalone_mode=False)


def _write(folder: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def accuracies(folder: Path, cache: Path, rounds: int) -> dict[str, Any]:
    """Train with fedbucket and with Flower, and return each model's accuracy on the same test images."""
    python = flower_simulation_python(cache)
    root = Path(__file__).parents[2]
    write_app(folder, cache)
    with chdir(folder):  # `bridge` reads the app's pyproject.toml from the working directory
        write_federation(Path("federation"), rounds)
    environment = os.environ | {"PYTHONPATH": f"{folder}{os.pathsep}{root}"}
    limit = 300 + 60 * rounds  # seconds. Flower waits forever if Ray fails to start, as it may on a busy machine.

    def run_module(*arguments: str) -> bytes:
        return subprocess.check_output([python, "-m", *arguments], cwd=folder, env=environment, timeout=limit)

    run_module("fedbucket", "run", "federation/federation.toml")
    # This module trains with Flower, scores both models, and prints the accuracies as its last line.
    output = run_module("benchmarks.training.flower_quickstart")
    by_system: dict[str, Any] = json.loads(output.splitlines()[-1])
    return by_system


@click.command()
@click.option("--rounds", default=6, show_default=True)
@click.option("--cache", type=click.Path(path_type=Path), default=Path(".cache/benchmarks"), show_default=True)
def main(rounds: int, cache: Path) -> None:
    """Print both accuracies."""
    with TemporaryDirectory() as folder:
        click.echo(json.dumps(accuracies(Path(folder), cache.resolve(), rounds)))


if __name__ == "__main__":
    main()
