"""Example federations. Each prepares its data and a folder of settings, and runs the federation."""

import sys
from importlib.util import find_spec
from pathlib import Path

missing = [name for name in ("click", "sklearn", "torch", "fedbucket.protocol") if find_spec(name) is None]
if missing:
    repository = Path(__file__).resolve().parents[1]
    sys.exit(
        f"{missing[0]} is not installed for {sys.executable}: `make demo` in {repository} installs the dependencies "
        f"and runs the demo. Then run other examples like this: {repository / '.venv/bin/python'} -m examples.digits"
    )
