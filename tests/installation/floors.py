"""Rehearsals with the lowest PyTorch and click that pyproject.toml allows.

Only `make lowest` runs this file, in an environment that has just the extra `local` and pytest.
"""

import subprocess
import sys
import tomllib
from importlib.metadata import version
from pathlib import Path

import click
import pytest
from packaging.requirements import Requirement
from packaging.version import Version

import fedbucket
from fedbucket.ui.cli import COMMANDS, load_command

PYPROJECT = Path(__file__).parents[2] / "pyproject.toml"


def run_command(line):
    process = subprocess.run([sys.executable, "-m", "fedbucket", *line.split()], capture_output=True, encoding="utf-8")
    assert process.returncode == 0, process.stderr


@pytest.mark.parametrize("library", ["torch", "click"])
def test_the_floor_is_installed(library):
    project = tomllib.loads(PYPROJECT.read_text("utf-8"))["project"]
    requirements = map(Requirement, project["dependencies"] + project["optional-dependencies"]["client"])
    (floor,) = next(requirement.specifier for requirement in requirements if requirement.name == library)
    assert Version(version(library)).release[:2] == Version(floor.version).release[:2]


@pytest.mark.parametrize("name", COMMANDS)
def test_every_command_has_its_help(name):
    command = load_command(name)
    assert command.get_help(click.Context(command, info_name=name)).startswith(f"Usage: {name} ")


@pytest.mark.parametrize("options", ["", "--no-privacy"], ids=["private", "fedavg"])
def test_a_rehearsal_learns(options, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    run_command(f"new study {options}")
    run_command("run study/federation.toml --out runs/study")
    run_command("verify runs/study")
    assert fedbucket.open("runs/study").summary["federated_accuracy"] > 0.75  # usually 0.9, and 0.63 for a site alone
