"""Nothing imports a test file or a conftest. Shared helpers belong in tests/support."""

import ast

import pytest

from tests.support.checkout import ROOT


def find_test_imports(source):
    """Return the imported names that refer to a test file, a conftest or something in one."""
    names = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            names += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            module = "." * node.level  # the leading dots of a relative import
            if node.module:
                module += node.module
            names += [f"{module}.{alias.name}" for alias in node.names]
    in_suite = [name for name in names if name.startswith(("tests.", "."))]
    return [name for name in in_suite if ".test_" in name or ".conftest" in name]


@pytest.mark.lengthy
def test_no_module_imports_a_test_file():
    violations = []
    for path in sorted((ROOT / "tests").rglob("*.py")):
        names = find_test_imports(path.read_bytes())
        violations += [f"{path.relative_to(ROOT)} imports {name}" for name in names]
    assert violations == [], "move the shared helpers to tests/support"


@pytest.mark.parametrize(
    "source",
    [
        "import tests.test_loopback",
        "from tests import test_loopback",
        "from . import test_loopback",
        "def late(): from tests.conftest import SEED",
    ],
)
def test_every_form_of_import_is_detected(source):
    assert len(find_test_imports(source)) == 1
