"""Run the command line on a small new federation."""

import subprocess
import sys
from contextlib import chdir
from pathlib import Path

from click.testing import CliRunner

from fedbucket.ui.cli import main
from tests.support.patience import WAIT_TIMEOUT

ROUNDS = 4


def fedbucket(*arguments: object, cwd: Path, status: int = 0) -> subprocess.CompletedProcess[str]:
    """Run a command in `cwd`, and assert its exit status.

    The command `run` starts workers, so it runs in a subprocess. All other commands run in this process.
    """
    words = [str(argument) for argument in arguments]
    command = [sys.executable, "-m", "fedbucket", *words]
    if arguments[0] == "run":
        process = subprocess.run(command, cwd=cwd, capture_output=True, text=True, timeout=WAIT_TIMEOUT, check=False)
    else:
        with chdir(cwd):
            result = CliRunner().invoke(main, words, prog_name="fedbucket", catch_exceptions=False)
        process = subprocess.CompletedProcess(command, result.exit_code, result.stdout, result.stderr)
    assert process.returncode == status, f"status {process.returncode}\n{process.stdout}\n{process.stderr}"
    assert "Traceback" not in process.stderr, process.stderr
    return process


def new_federation(folder: Path, **changes: str) -> Path:
    """Write a federation with few rounds, no protection and no baselines, and return its federation.toml.

    Each keyword argument `old="new"` replaces the text "old" with "new" in that file.
    """
    fedbucket("new", "clinic", "--no-privacy", "--no-secure-aggregation", cwd=folder)
    path = folder / "clinic" / "federation.toml"
    text = path.read_text().replace("rounds = 20", f"rounds = {ROUNDS}")
    for old, new in changes.items():
        assert old in text
        text = text.replace(old, new)
    path.write_text(text)
    local = folder / "clinic" / "local.toml"
    local.write_text(local.read_text() + "baselines = false\n")
    return path


def model_of(run: Path) -> bytes:
    return (run / "model.safetensors").read_bytes()
