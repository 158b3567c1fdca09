"""A wheel, and clean environments in which it is installed for one role each."""

import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import pytest

from tests.support.checkout import ROOT, copy_checkout

_PIP = ("-m", "pip", "install", "--quiet", "--disable-pip-version-check")


@dataclass(frozen=True)
class Installed:
    """An environment with the wheel, and a folder outside of the checkout to work in."""

    environment: Path
    folder: Path

    def fedbucket(self, *arguments: object, fails: bool = False, **variables: str) -> str:
        """Run the installed command, and return what it says on both outputs."""
        return self._run([self.environment / "bin/fedbucket", *arguments], fails, variables)

    def python(self, *arguments: object, fails: bool = False, **variables: str) -> str:
        """Run the environment's Python."""
        return self._run([self.environment / "bin/python", *arguments], fails, variables)

    def share_libraries(self, environment: Path) -> None:
        """Create an environment with hard links to this one's libraries and their bytecode, but without fedbucket."""
        subprocess.run([sys.executable, "-m", "venv", "--without-pip", environment], check=True)
        shutil.copytree(
            self.environment / "lib",
            environment / "lib",
            ignore=shutil.ignore_patterns("fedbucket*"),
            copy_function=os.link,
            dirs_exist_ok=True,
        )
        pip = environment / "bin/pip"
        pip.write_text('#!/bin/sh\nexec "$(dirname "$0")/python" -m pip "$@"\n')
        pip.chmod(0o755)

    def _run(self, command: list[object], fails: bool, variables: dict[str, str]) -> str:
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
        done = subprocess.run(
            list(map(str, command)),
            cwd=self.folder,
            env=inherited | variables,
            capture_output=True,
            text=True,
            check=False,
        )
        said = done.stdout + done.stderr
        assert (done.returncode != 0) == fails, f"{command}: {done.returncode}\n{said}"
        assert "Traceback" not in said, said
        return said


@pytest.fixture(scope="session")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The wheel of this checkout."""
    folder = tmp_path_factory.mktemp("wheel")
    # Of a copy: setuptools would leave a build/ behind, and the next wheel would hold what was removed since.
    source = copy_checkout(folder / "source")
    command = [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "--wheel-dir", folder, source]
    subprocess.run(command, check=True)
    (found,) = folder.glob("*.whl")
    return found


@pytest.fixture(scope="session")
def install(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Installed]:
    """Return a function that creates a role's environment: the wheel with these comma-separated extras.

    An environment starts with the libraries of the one without its last extra, which it would need anyway.
    """

    @cache
    def make(extras: str) -> Installed:
        folder = tmp_path_factory.mktemp(extras or "base")
        if not extras:
            return install_into(folder, str(wheel))
        smaller = make(extras.rpartition(",")[0])
        return install_into(folder, f"fedbucket[{extras}] @ {wheel.as_uri()}", libraries_of=smaller)

    return make


def install_into(folder: Path, requirement: str, libraries_of: Installed | None = None) -> Installed:
    """Make an environment below `folder`, and install a requirement at the pins of constraints.txt."""
    installed = Installed(folder / "venv", folder / "work")
    installed.folder.mkdir()
    if libraries_of is None:
        subprocess.run([sys.executable, "-m", "venv", installed.environment], check=True)
    else:
        libraries_of.share_libraries(installed.environment)
    installed.python(*_PIP, "--constraint", ROOT / "constraints.txt", requirement)
    return installed
