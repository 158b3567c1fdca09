"""Format the commands that users copy: for a POSIX shell or, on Windows, for PowerShell and cmd.exe."""

import re
import shlex
from collections.abc import Iterable

from fedbucket.protocol import system

_PLAIN_ON_WINDOWS = re.compile(r"[\w+=:./\\-]+")
_ACTIVE_IN_POWERSHELL = re.compile("[$`“”„]")  # even between double quotes


def quote(word: str) -> str:
    """Return a text as one argument. Where the two shells of Windows disagree, it is correct for PowerShell."""
    if not system.WINDOWS:
        return shlex.quote(word)
    if _PLAIN_ON_WINDOWS.fullmatch(word):
        return word
    # A program reads a backslash before a quote as an escape, unless the backslash is doubled.
    return _in_double_quotes(re.sub(r'(\\+)(?="|$)', r"\1\1", word))


def join(words: Iterable[str]) -> str:
    """Return a command line."""
    return " ".join(map(quote, words))


def set_variable(name: str, value: str) -> str:
    """Return the command that sets an environment variable. On Windows, it is for PowerShell."""
    if system.WINDOWS:
        return f"$env:{name} = {_in_double_quotes(value)}"
    return f"export {name}={shlex.quote(value)}"


def pip_install(extra: str) -> str:
    """Return the command that installs one of fedbucket's extras."""
    return join(["pip", "install", f"fedbucket[{extra}]"])


def _in_double_quotes(text: str) -> str:
    escaped = _ACTIVE_IN_POWERSHELL.sub(r"`\g<0>", text).replace('"', '""')
    return f'"{escaped}"'
