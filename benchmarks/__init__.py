"""Benchmarks, in one package per subject. Run them from the checkout.

A benchmark also runs by its short name: `python -m benchmarks.aggregate` runs `benchmarks/aggregation/aggregate.py`.
The libraries that fedbucket is compared with, its "peers", are installed on first use (`benchmarks.environments`).
"""

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType

_FOLDER = Path(__file__).resolve().parent


def require_modules(target: str, *modules: str) -> None:
    """Exit with installation advice unless these top-level modules, which `make TARGET` installs, are present."""
    missing = [name for name in modules if find_spec(name) is None]
    if missing:
        sys.exit(
            f"This benchmark needs {', '.join(missing)}. Run `make {target}` in {_FOLDER.parent}, "
            "then start it with .venv/bin/python."
        )


class _ShortNameFinder:
    """Finds `benchmarks.NAME` at `benchmarks/SUBJECT/NAME.py`."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        package, _, module = name.rpartition(".")
        if package != __name__:
            return None
        file = next(_FOLDER.glob(f"*/{module}.py"), None)
        if file is None:
            return None
        import_module(f"{package}.{file.parent.name}")  # the subject's __init__.py checks its requirements
        return spec_from_file_location(name, file)


require_modules("dev", "click", "fedbucket", "numpy", "sklearn", "torch")
sys.meta_path.append(_ShortNameFinder())
