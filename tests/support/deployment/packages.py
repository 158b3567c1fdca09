"""Build the packages of the cloud functions."""

from __future__ import annotations

from pathlib import Path

from click.testing import CliRunner

from fedbucket.ui.cli import main

ROOT = Path(__file__).parents[3]
TASK = ROOT / "examples/digits/task.py"
# Files of torch that are needed at run time, and so must stay in a package.
RUNS = ("torch/__init__.py", "torch/lib/libtorch_cpu.so", "torch/bin/torch_shm_manager", "torch/testing/__init__.py")


def write_large_files(folder: Path, *names: str) -> Path:
    """Write a file of 1 MB for each name, and return the folder."""
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(bytes(10**6))
    return folder


def run_package(out: Path, *options: str) -> str:
    """Run `fedbucket package azure`, and return its output."""
    result = CliRunner().invoke(main, ["package", "azure", "--out", str(out), "--task", str(TASK), *options])
    assert result.exit_code == 0, result.output
    return result.output
