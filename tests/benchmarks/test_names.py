"""Benchmarks still run under their short names (`python -m benchmarks.NAME`), and report a missing library."""

import re
import subprocess
import sys
from collections import Counter
from importlib.util import find_spec

import pytest

from tests.support.checkout import ROOT
from tests.support.patience import WAIT_TIMEOUT

RELEASED = """
aggregate aggregators bridge cnn_opacus cold_start deep_price doctor download dp_sgd examples first_hour load loans
masked_memory memory page poison privacy_price private_run real_models release round secure_aggregation tables
"""


def python(*arguments):
    return subprocess.run([sys.executable, *arguments], cwd=ROOT, capture_output=True, text=True, timeout=WAIT_TIMEOUT)


def test_released_and_documented_names_lead_to_a_program():
    pages = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("benchmarks/*/*.md")]
    text = "\n".join(page.read_text() for page in pages)
    documented = re.findall(r"python -m benchmarks\.([\w.]*\w)", text)
    for name in {*RELEASED.split(), *documented}:
        spec = find_spec(f"benchmarks.{name}")
        assert spec is not None, name
        is_package = spec.submodule_search_locations is not None
        if is_package:
            assert find_spec(f"benchmarks.{name}.__main__"), name


def test_a_short_name_is_unambiguous():
    names = Counter(file.stem for file in ROOT.glob("benchmarks/*/[!_]*.py"))
    assert [name for name, count in names.items() if count > 1] == []


def test_a_short_name_runs():
    process = python("-m", "benchmarks.aggregate", "--help")
    assert process.returncode == 0, process.stderr
    assert "--clients" in process.stdout


@pytest.mark.parametrize(("name", "library"), [("round", "moto"), ("clouds.load", "boto3"), ("aggregate", "torch")])
def test_missing_library_error_names_the_fix(name, library):
    hide = f"import runpy, sys; sys.modules[{library!r}] = None"
    process = python("-c", f"{hide}; runpy.run_module('benchmarks.{name}', run_name='__main__')")
    assert process.returncode == 1
    assert f"needs {library}. Run `make dev`" in process.stderr
    assert "Traceback" not in process.stderr
