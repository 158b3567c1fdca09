"""Early patch releases of Python 3.11 and 3.12 hash the members of a union, so an unhashable alias breaks an import."""

import importlib
from pathlib import Path
from typing import Annotated, get_origin

import pytest

ROOT = Path(__file__).parents[2]


@pytest.mark.lengthy
def test_annotated_aliases_are_hashable():
    aliases = []
    for path in (ROOT / "fedbucket").rglob("*.py"):
        if "= Annotated[" not in path.read_text(encoding="utf-8"):
            continue
        module = importlib.import_module(".".join(path.relative_to(ROOT).with_suffix("").parts))
        aliases += [value for value in vars(module).values() if get_origin(value) is Annotated]
    assert len(set(aliases)) > 1
