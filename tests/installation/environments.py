"""Virtual environments with the installed package."""

import os
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from tests.support.checkout import ROOT

_PIP = ("-m", "pip", "install", "--quiet", "--disable-pip-version-check")


@dataclass(frozen=True)
class Installed:
    """An environment with the wheel, and a folder outside of the checkout to work in."""

    environment: Path
    folder: Path

    def fedbucket(self, *arguments: object, fails: bool = False, **variables: str) -> str:
        """Run the installed command, and return its stdout and stderr. `fails` is whether it must fail."""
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
        # The linked libraries include pip, but its launcher in bin/ was not copied.
        pip = environment / "bin/pip"
        pip.write_text('#!/bin/sh\nexec "$(dirname "$0")/python" -m pip "$@"\n')
        pip.chmod(0o755)

    def _run(self, command: list[object], fails: bool, variables: dict[str, str]) -> str:
        # A variable such as PYTHONPATH could make the command import the checkout instead of the installed package.
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
        process = subprocess.run(
            list(map(str, command)),
            cwd=self.folder,
            env=inherited | variables,
            capture_output=True,
            text=True,
            check=False,
        )
        output = process.stdout + process.stderr
        has_failed = process.returncode != 0
        assert has_failed == fails, f"{command}: {process.returncode}\n{output}"
        assert "Traceback" not in output, output
        return output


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
