"""Extract the `gcloud`, `az` and `terraform` commands from the docs, scripts and Terraform modules."""

import re
import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import patch

from fedbucket.deployment.cloud import account_setup

ROOT = Path(__file__).parents[3]
TOOLS = ("gcloud", "az", "terraform")
DOCUMENTS = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("infra/**/*.md")])
SCRIPTS = sorted([*ROOT.glob("deploy/*.sh"), *ROOT.glob("infra/modules/*/*.sh")])
MODULES = sorted(ROOT.glob("infra/modules/*/*.tf"))

# "retry" is the scripts' function that retries a command.
_TOKENS_BEFORE_COMMAND = {"do", "then", "else", "!", "{", "retry", "||", "&&", "|", ";", "(", "&"}
_BRACED_VARIABLE = r"\$\{[^}]*\}"  # ${region:-eu}
_BARE_VARIABLE = r"\$[\w@?]+"  # $region, $@ or $?
_SHELL_VARIABLE = re.compile(f"{_BRACED_VARIABLE}|{_BARE_VARIABLE}")
_TERRAFORM_COMMAND_STRING = re.compile(r'command = "((?:[^"\\]|\\.)*)"')  # the string may contain escaped quotes
# A command that a script suggests to its user, as in "Type: az login".
_COMMAND_IN_MESSAGE = re.compile(rf"(?:Type: |by: |logs=\")((?:{'|'.join(TOOLS)}) [^\"\n]*)")
_PLAIN_PARENTHESES = r"(?<!\$)\([^()]*\)"  # `(name)`, but not `$(name)`
# A `$(...)` that contains no further `$(...)`, as in `$(gcloud projects list --format "value(name)")`.
_INNERMOST_SUBSTITUTION = re.compile(rf"\$\((?P<command>(?:[^()]|{_PLAIN_PARENTHESES})*)\)")


@dataclass(frozen=True)
class Command:
    """One call of a tool.

    Attributes:
        words: the tool and its arguments, with "x" in place of each shell expansion.
        where: the path of the file that contains the command.
        is_complete: False for a command that prose mentions, possibly without its required arguments.
    """

    words: tuple[str, ...]
    where: str
    is_complete: bool = True


def commands() -> Iterator[Command]:
    """Yield every command in documents, scripts and modules, and those that fedbucket runs or prints."""
    for line in _list_own_commands():
        yield Command(tuple(shlex.split(line)), "fedbucket")
    for path in DOCUMENTS:
        text = path.read_text(encoding="utf-8")
        for block in re.findall(r"^```(?:text|sh)\n(.*?)^```$", text, re.MULTILINE | re.DOTALL):
            yield from _find_commands(block, path)
        prose = re.sub(r"^```.*?^```$", "", text, flags=re.MULTILINE | re.DOTALL)
        # A command that is abbreviated with "…" is skipped.
        for inline_code in re.findall(rf"`((?:{'|'.join(TOOLS)}) [^`…]+)`", prose):
            yield from _find_commands(" ".join(inline_code.split()), path, is_complete=False)
    for path in SCRIPTS:
        text = path.read_text(encoding="utf-8")
        yield from _find_commands(text, path)
        for suggestion in _COMMAND_IN_MESSAGE.findall(text):
            yield from _find_commands(suggestion, path)
    for path in MODULES:
        for literal in _TERRAFORM_COMMAND_STRING.findall(path.read_text(encoding="utf-8")):
            yield from _find_commands(literal.replace('\\"', '"'), path)


def _list_own_commands() -> list[str]:
    lines = account_setup.list_service_commands("x")
    with patch.object(account_setup, "run_tool", return_value="x") as run_tool:
        lines += account_setup.GoogleBucket("x", "x", "x", "terraform").list_commands()
        container = account_setup.AzureBucket("x", "x", "x", "terraform")
        lines += container.list_commands()
        run_tool.return_value = "true"  # the resource group exists
        lines += container.list_commands()
        container.wait_for_access()
    return lines + [call.args[0] for call in run_tool.call_args_list]


def _find_commands(text: str, path: Path, *, is_complete: bool = True) -> Iterator[Command]:
    # Join continued lines. "terraform {" is not a command: it opens a block in a file that the commands write.
    text = text.replace("\\\n", " ").replace("terraform {", "")
    # Search each $(...) for commands, innermost first, and then replace it with "x".
    while inner := _INNERMOST_SUBSTITUTION.search(text):
        yield from _find_commands(inner["command"], path, is_complete=is_complete)
        text = _INNERMOST_SUBSTITUTION.sub("x", text, count=1)
    text = _SHELL_VARIABLE.sub("x", text)
    for line in text.splitlines():
        for words in _find_calls(line):
            yield Command(words, path.relative_to(ROOT).as_posix(), is_complete)


def _find_calls(line: str) -> Iterator[tuple[str, ...]]:
    """Yield the calls of a tool in a line without expansions."""
    lexer = shlex.shlex(line, posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    try:
        words = list(lexer)
    except ValueError:
        return  # the line belongs to a multi-line string
    for start, word in enumerate(words):
        starts_command = start == 0 or words[start - 1] in _TOKENS_BEFORE_COMMAND
        if word in TOOLS and starts_command:
            yield tuple(_cut_at_operator(words[start:]))


def _cut_at_operator(words: list[str]) -> list[str]:
    """Return the words before the first shell operator or redirection."""
    for index, word in enumerate(words):
        if not re.fullmatch(r"[();<>|&]+", word):
            continue
        has_file_descriptor = word.startswith(">") and words[index - 1] in ("1", "2")
        if has_file_descriptor:  # the lexer splits "2>" into "2" and ">", and that "2" is not an argument
            return words[: index - 1]
        return words[:index]
    return words
