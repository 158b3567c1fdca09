"""From four table files to a federated model with privacy: `python -m benchmarks.first_hour --json OUT`.

Runs `fedbucket new`, `run` and `predict` in an empty folder, and reports their time and the result. `--csv DIR` takes
other tables, each with a column `target`.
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
    """Run the commands on these tables in `folder`, and return their time, privacy cost and model quality."""
    commands = [
        f"fedbucket new first --from {shlex.join(map(str, tables))}",
        "fedbucket run first/federation.toml",
        f"fedbucket predict first {shlex.quote(str(tables[0]))} --out risks.csv",
    ]
    start = time.monotonic()
    for command in commands:
        arguments = [sys.executable, "-m", *shlex.split(command)]
        process = subprocess.run(arguments, cwd=folder, capture_output=True, text=True, check=False)
        if process.returncode:
            raise click.ClickException(f"{command}\n{process.stderr}")
    seconds = time.monotonic() - start
    summary = json.loads((folder / "runs" / "first" / "summary.json").read_text(encoding="utf-8"))
    _header, *predictions = (folder / "risks.csv").read_text(encoding="utf-8").splitlines()
    return {
        "commands": commands,
        # The user only types the commands, and neither edits a file nor writes code.
        "edited_files": 0,
        "lines_of_code": 0,
        "seconds": round(seconds, 1),
        "predictions": len(predictions),
        **_summarize_privacy(summary["privacy"]),
        **_summarize_quality(list(summary["by_client"].values())),
    }


def _summarize_privacy(privacy: dict[str, Any]) -> dict[str, Any]:
    """Return the largest ε that any client has spent."""
    spent = max(spending["epsilon_spent"] for spending in privacy["by_client"].values())
    return {"epsilon": round(spent, 3), "delta": privacy["delta"], "unit": f"one example, {privacy['adjacency']}"}


def _summarize_quality(clients: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the mean of the clients' scores, weighted by their rows. For a regression, "accuracy" holds r²."""
    scores = [(client["rows"], client["metrics"]["federated"]) for client in clients]
    if any("accuracy" in metrics for _, metrics in scores):
        name = "accuracy"
    else:
        name = "r2"
    values = [(rows, metrics[name]) for rows, metrics in scores if name in metrics]
    weighted_sum = sum(rows * value for rows, value in values)
    total_rows = sum(rows for rows, _ in values)
    mean = weighted_sum / total_rows
    return {"accuracy": round(mean, 4), "metric": name}


@click.command()
@click.option("--csv", "folder", type=click.Path(exists=True, file_okay=False, path_type=Path), default=_LENDERS)
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the JSON there.")
def main(folder: Path, out: Path | None) -> None:
    """Measure, and print JSON."""
    tables = sorted(path.resolve() for path in folder.iterdir() if path.suffix.lower() in {".csv", ".parquet"})
    with TemporaryDirectory() as scratch:
        publish(measure(tables, Path(scratch)), out)


if __name__ == "__main__":
    main()
