"""Install libraries locally for the Python version and platform of Azure Functions, to avoid Azure's remote build."""

import shutil
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import SettingsError

AZURE_PIP_OPTIONS = (  # as in deploy/azure-libraries.sh
    *("--no-compile", "--only-binary", ":all:", "--python-version", "3.14"),
    *("--platform", "manylinux_2_28_x86_64", "--platform", "manylinux_2_17_x86_64"),
    *("--platform", "manylinux2014_x86_64"),
)
_TORCH_INDEX = "https://download.pytorch.org/whl/cpu"


def install_libraries(
    cache: Path,
    pins: Path,
    announce: Callable[[str], None],
    task_requirements: Sequence[Path] = (),
    has_torch: bool = False,
) -> Path:
    """Return a folder with the libraries, which are installed unless `cache` has them; raises SettingsError.

    Args:
        pins: the file with fedbucket's own pinned requirements.
        announce: a function that shows a progress message.
        task_requirements: the requirements files for the libraries that tasks import.
        has_torch: whether the requirements include PyTorch, whose CPU build comes from a separate index.
    """
    files = [pins, *task_requirements]
    digest = sha256(b"\0".join(file.read_bytes() for file in files))
    installed = cache / digest[:16]
    if installed.exists():
        return installed

    announce("Installing the functions' libraries with pip, because Azure's remote build is limited to one minute.")
    shutil.rmtree(cache, ignore_errors=True)  # drop the libraries of earlier requirements
    command = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", *AZURE_PIP_OPTIONS]
    if has_torch:
        command += ["--extra-index-url", _TORCH_INDEX]
    if not task_requirements:
        # Our pins list every transitive dependency. A task's requirements may not, so pip must then resolve them.
        command.append("--no-deps")
    command += [f"--requirement={file}" for file in files]
    unfinished = cache / "partial"  # renamed on success, so that an interrupted installation is never reused
    command.append(f"--target={unfinished}")
    if subprocess.run(command, check=False).returncode != 0:
        raise SettingsError("pip", ["failed: fix the error above and rerun, or pass a folder with --libraries"])
    return unfinished.rename(installed)
