"""examples/notebook.ipynb, in a new folder and with two rounds: whether it runs does not hang on the rest."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.patience import PATIENCE

NOTEBOOK = Path(__file__).parents[2] / "examples" / "notebook.ipynb"


def program(notebook: Path) -> str:
    """Return the notebook's code, its commands called as Jupyter calls them."""
    cells = [
        "".join(cell["source"]) for cell in json.loads(notebook.read_text())["cells"] if cell["cell_type"] == "code"
    ]
    lines = "\n".join(cells).splitlines()
    called = [
        f"import subprocess; subprocess.run({line[1:]!r}, shell=True, check=True)" for line in lines if line[:1] == "!"
    ]
    return "\n".join(called.pop(0) if line[:1] == "!" else line for line in lines)


@pytest.mark.slow
def test_the_notebook_runs_in_an_empty_folder(tmp_path: Path) -> None:
    source = program(NOTEBOOK)
    assert source.count('"rounds": 30') == 2
    # It is no file of its own, like a cell: what worker processes could import of it is nothing.
    command = [sys.executable, "-c", source.replace('"rounds": 30', '"rounds": 2')]
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    environment = os.environ | {"PATH": path, "MPLBACKEND": "agg"}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=PATIENCE)
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "runs" / "own" / "report.html").exists()


@pytest.mark.lengthy
def test_the_notebook_of_a_data_frame_runs_without_pytorch(tmp_path: Path) -> None:
    source = program(NOTEBOOK.with_name("data-frame.ipynb")) + "\nimport sys; assert 'torch' not in sys.modules"
    done = subprocess.run([sys.executable, "-c", source], cwd=tmp_path, capture_output=True, timeout=PATIENCE)
    assert done.returncode == 0, done.stderr.decode()
    assert sorted(path.name for path in tmp_path.rglob("*")) == ["draft", "federation.toml", "paper.docx"]
