"""Find the two tools that the emulated Azure needs: Azurite and the Azure Functions runtime.

The extra `emulators` cannot always install them, so this module also provides the installation commands.
"""

import os
import shlex
import shutil
import sys
from importlib.util import find_spec
from pathlib import Path

from fedbucket.protocol.errors import FedbucketError

AZURITE_VERSION = "3.35.0"  # azurite.js hooks into this version's access log
RUNTIME_PINS = ("azure-functions-runtime==1.3.0", "azurefunctions-extensions-base==1.2.0")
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
    """Return the command that installs each missing tool, by the tool's name."""
    missing = {}
    if find_azurite() is None:
        if shutil.which("node") is None or shutil.which("npm") is None:
            missing["Node.js with npm (this command is Debian's)"] = "sudo apt-get install nodejs npm"
        missing["Azurite, the Azure Storage emulator"] = format_azurite_command()
    if find_spec("azure_functions_runtime") is None:  # its metadata requires Python 3.13, but it runs on 3.11
        pip = [sys.executable, "-m", "pip", "install", "--no-deps", "--ignore-requires-python", *RUNTIME_PINS]
        missing["The Azure Functions runtime"] = shlex.join(pip)
    return missing


def require_azure_tools() -> None:
    """Raise FedbucketError, with the commands that install them, if any tools are missing."""
    lines = [f"  {tool}:\n    {command}" for tool, command in list_missing_tools().items()]
    if lines:
        raise FedbucketError("\n".join(["the emulated Azure needs tools that are not installed:", *lines]))


def _user_folder() -> Path:
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    return cache.resolve() / "fedbucket/azurite"
