"""Before Python 3.11.5, a possessive group keeps a part of its failed last repetition, unless the group is atomic."""

import ast
import re

from tests.support.checkout import ROOT

TOKEN = re.compile(r"\\.|\[\^?\]?(?:\\.|[^]\\])*\]|(?P<open>\((?:\?>)?)|(?P<close>\)(?:[*+?]\+|\{[\d,]+\}\+)?)")


def has_fragile_group(pattern):
    openings = []
    for token in TOKEN.finditer(pattern):
        if token["open"]:
            openings.append(token["open"])
        elif token["close"]:
            opening = openings.pop() if openings else "("
            if token["close"] != ")" and opening != "(?>":
                return True
    return False


def list_strings(source):
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.JoinedStr):
            yield "".join(part.value for part in node.values if isinstance(part, ast.Constant))
        elif isinstance(node, ast.Assign | ast.Call):
            parts = [node.value] if isinstance(node, ast.Assign) else node.args
            yield from (str(part.value) for part in parts if isinstance(part, ast.Constant))


def test_the_search_finds_a_fragile_group():
    assert has_fragile_group(r'\n(?:,|"[()]*+"(?!"))*+')
    assert not has_fragile_group(r'\n(?>,|"[()]*+"(?!"))*+')


def test_every_possessive_group_is_atomic():
    sources = [path.read_text(encoding="utf-8") for path in (ROOT / "fedbucket").rglob("*.py")]
    candidates = [source for source in sources if re.search(r"\)(?:[*+?]|\{[\d,]+\})\+", source)]
    assert candidates
    assert [text for source in candidates for text in list_strings(source) if has_fragile_group(text)] == []
