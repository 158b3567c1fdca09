"""Format the commands that users copy: for a POSIX shell or, on Windows, for PowerShell and cmd.exe."""

import re
import shlex
from collections.abc import Iterable, Sequence
from itertools import pairwise

from fedbucket.protocol import system

WIDTH = 100  # columns of a terminal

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


def format_command(prefix: str, words: Sequence[str]) -> list[str]:
    """Return a shell command after a prefix such as "next: ", continued on further lines if it is long."""
    if system.WINDOWS:  # its two shells continue a line in different ways
        return [prefix + join(words)]
    parts = [quote(words[0])]
    for previous_word, word in pairwise(words):
        if previous_word.startswith("--"):  # the word may be this option's value, so keep both on one line
            parts[-1] += f" {quote(word)}"
        else:
            parts.append(quote(word))
    lines = [prefix + parts[0]]
    for part in parts[1:]:
        if len(f"{lines[-1]} {part} \\") > WIDTH:
            lines[-1] += " \\"
            lines.append(f"  {part}")
        else:
            lines[-1] += f" {part}"
    return lines
