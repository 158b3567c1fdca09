"""From four table files to a federated model with privacy: `python -m benchmarks.first_hour --json OUT`.

Runs the three commands of the README in an empty folder, and reports their time and
the result. `--csv DIR` takes other tables, each with a column `target`.
"""

import json
import shlex
import subprocess
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import click

from benchmarks.printing import publish

_LENDERS = Path(__file__).parents[2] / "examples" / "lenders" / "data"


def measure(tables: list[Path], folder: Path) -> dict[str, Any]:
    """Return what the first hour takes, and gives, with these tables."""
    commands = [
        f"fedbucket new first --from {shlex.join(map(str, tables))}",
        "fedbucket run first/federation.toml",
        f"fedbucket predict first {shlex.quote(str(tables[0]))} --out risks.csv",
    ]
    began = time.monotonic()
    for command in commands:
        arguments = [sys.executable, "-m", *shlex.split(command)]
        done = subprocess.run(arguments, cwd=folder, capture_output=True, text=True, check=False)
        if done.returncode:
            raise click.ClickException(f"{command}\n{done.stderr}")
    seconds = time.monotonic() - began
    summary = json.loads((folder / "runs" / "first" / "summary.json").read_text(encoding="utf-8"))
    return {
        "commands": commands,
        "edited_files": 0,
        "lines_of_code": 0,
        "seconds": round(seconds, 1),
        "predictions": len((folder / "risks.csv").read_text(encoding="utf-8").splitlines()) - 1,
        **_privacy(summary["privacy"]),
        **_reached(list(summary["by_client"].values())),
    }


def _privacy(privacy: dict[str, Any]) -> dict[str, Any]:
    """Return the most that was spent on any client's rows."""
    spent = max(account["epsilon_spent"] for account in privacy["by_client"].values())
    return {"epsilon": round(spent, 3), "delta": privacy["delta"], "unit": f"one example, {privacy['adjacency']}"}


def _reached(clients: list[dict[str, Any]]) -> dict[str, Any]:
    """Return what the model reaches on the rows that all clients hold back: accuracy, or of a regression r²."""
    reached = [(each["rows"], each["metrics"]["federated"]) for each in clients]
    if any("accuracy" in metrics for _, metrics in reached):
        name = "accuracy"
    else:
        name = "r2"
    known = [(rows, metrics[name]) for rows, metrics in reached if name in metrics]
    mean = sum(rows * value for rows, value in known) / sum(rows for rows, _ in known)
    return {"accuracy": round(mean, 4), "metric": name}


@click.command()
@click.option("--csv", "folder", type=click.Path(exists=True, file_okay=False, path_type=Path), default=_LENDERS)
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the JSON there.")
def main(folder: Path, out: Path | None) -> None:
    """Measure, and print JSON."""
    tables = sorted(path.resolve() for path in folder.iterdir() if path.suffix.lower() in {".csv", ".parquet"})
    with TemporaryDirectory() as here:
        publish(measure(tables, Path(here)), out)


if __name__ == "__main__":
    main()
