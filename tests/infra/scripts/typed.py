"""The commands of the clouds' tools that people are told to type, and that scripts and modules type for them."""

import re
import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[3]
TOOLS = ("gcloud", "az", "terraform")
DOCUMENTS = sorted(path for under in (".", "docs/**", "infra/**") for path in ROOT.glob(f"{under}/*.md"))
SCRIPTS = sorted([*ROOT.glob("deploy/*.sh"), *ROOT.glob("infra/modules/*/*.sh")])
MODULES = sorted(ROOT.glob("infra/modules/*/*.tf"))

_BEFORE = {"do", "then", "else", "!", "{", "again", "||", "&&", "|", ";", "(", "&"}
_SPOKEN = re.compile(rf"(?:Type: |by: |logs=\")((?:{'|'.join(TOOLS)}) [^\"\n]*)")
_INNERMOST = re.compile(r"\$\(((?:[^()]|(?<!\$)\([^()]*\))*)\)")


@dataclass(frozen=True)
class Command:
    """One call of a tool.

    Attributes:
        words: the tool and its arguments; x stands for whatever the shell would put in.
        where: the file.
        whole: whether all arguments are there; a text may name a command without them.
    """

    words: tuple[str, ...]
    where: str
    whole: bool = True


def commands() -> Iterator[Command]:
    """Yield every command in documents, scripts and modules."""
    for path in DOCUMENTS:
        text = path.read_text(encoding="utf-8")
        for block in re.findall(r"^```(?:text|sh)\n(.*?)^```$", text, re.MULTILINE | re.DOTALL):
            yield from _in_shell(block, path)
        prose = re.sub(r"^```.*?^```$", "", text, flags=re.MULTILINE | re.DOTALL)
        for span in re.findall(rf"`((?:{'|'.join(TOOLS)}) [^`…]+)`", prose):
            yield from _in_shell(" ".join(span.split()), path, whole=False)
    for path in SCRIPTS:
        text = path.read_text(encoding="utf-8")
        yield from _in_shell(text, path)
        for said in _SPOKEN.findall(text):
            yield from _in_shell(said, path)
    for path in MODULES:
        for literal in re.findall(r'command = "((?:[^"\\]|\\.)*)"', path.read_text(encoding="utf-8")):
            yield from _in_shell(literal.replace('\\"', '"'), path)


def _in_shell(text: str, path: Path, *, whole: bool = True) -> Iterator[Command]:
    text = text.replace("\\\n", " ").replace("terraform {", "")  # a block of a file that the commands write
    while inner := _INNERMOST.search(text):  # the innermost first
        yield from _in_shell(inner[1], path, whole=whole)
        text = text[: inner.start()] + "x" + text[inner.end() :]
    text = re.sub(r"\$\{[^}]*\}|\$[\w@?]+", "x", text)
    for line in text.splitlines():
        for words in _simple(line):
            yield Command(words, path.relative_to(ROOT).as_posix(), whole)


def _simple(line: str) -> Iterator[tuple[str, ...]]:
    """Yield the calls of a tool in a line without expansions."""
    lexer = shlex.shlex(line, posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    try:
        words = list(lexer)
    except ValueError:
        return  # a quote that ends in another line: text
    for start, word in enumerate(words):
        if word in TOOLS and (start == 0 or words[start - 1] in _BEFORE):
            end = next((at for at in range(start, len(words)) if re.fullmatch(r"[();<>|&]+", words[at])), len(words))
            redirected = end < len(words) and words[end].startswith(">") and words[end - 1] in ("1", "2")
            yield tuple(words[start : end - redirected])
