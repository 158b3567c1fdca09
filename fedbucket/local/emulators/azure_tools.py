"""Find Azurite, the Azure Storage emulator. It is a Node.js package, which the extra `emulators` cannot install."""

import os
import shlex
import shutil
from pathlib import Path

from fedbucket.protocol.errors import FedbucketError

AZURITE_VERSION = "3.38.0"  # azurite.js hooks into this version's access log
_BLOB_SERVICE = "node_modules/azurite/dist/src/blob/main.js"
_IN_CHECKOUT = Path(__file__).resolve().parents[3] / ".cache/azurite"  # where `make azurite` installs it


def find_azurite() -> Path | None:
    """Return the script of Azurite's blob service; None if it or Node.js is missing."""
    if shutil.which("node") is None:
        return None
    for folder in (_IN_CHECKOUT, _user_folder()):
        script = folder / _BLOB_SERVICE
        if script.is_file():
            return script
    return None


def format_azurite_command() -> str:
    """Return the shell command that installs Azurite where `find_azurite` looks for it."""
    return shlex.join(["npm", "install", "--prefix", str(_user_folder()), f"azurite@{AZURITE_VERSION}"])


def list_missing_tools() -> dict[str, str]:
    """Return how to install each missing tool, by the tool's name."""
    missing = {}
    if find_azurite() is None:
        if shutil.which("node") is None or shutil.which("npm") is None:
            missing["Node.js 26 with npm"] = "download it from https://nodejs.org"
        missing["Azurite, the Azure Storage emulator"] = format_azurite_command()
    return missing


def require_azure_tools() -> None:
    """Raise FedbucketError, with the commands that install them, if any tools are missing."""
    lines = [f"  {tool}:\n    {command}" for tool, command in list_missing_tools().items()]
    if lines:
        raise FedbucketError("\n".join(["the emulated Azure needs tools that are not installed:", *lines]))


def _user_folder() -> Path:
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    return cache.resolve() / "fedbucket/azurite"
