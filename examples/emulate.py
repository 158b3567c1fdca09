"""`python -m examples.emulate`: the digits across two emulated clouds and a machine of a client's own.

Three runs: the parent in Google Cloud, the parent in Azure, and once with noise under masks, as secure aggregation has
it. Without noise each must make the very model that a run in one process makes; with noise, one that is as good. The
first and the last tell what secure aggregation adds to a round. A fourth run is a table study in functions without
PyTorch (`examples.table_study`). The last runs a consortium's studies (`emulation.consortium`).
"""

import json
import subprocess
import sys
import time
from pathlib import Path
from statistics import median
from typing import Any

PLAIN = "runs/emulate"
MASKED = "runs/emulate-masked"
TABLE = "runs/emulate-table"
RUNS = {
    PLAIN: ["--no-privacy", "--emulators", "gcp"],
    "runs/emulate-azure": ["--no-privacy", "--emulators", "azure"],
    MASKED: ["--masked", "--emulators", "gcp"],
}


def main() -> None:
    """Run all and say what came of it; exit status 1 if a model that should be the same is not."""
    summaries = {out: _run(out, options) for out, options in RUNS.items()}
    for out, summary in summaries.items():
        print(f"{out}: {_in_words(summary)}")
    without, with_ = (median(summaries[out]["last_upload_to_model_seconds"]) for out in (PLAIN, MASKED))
    print(f"last upload to model: {without:.2f} s without secure aggregation, {with_:.2f} s with it (medians)")
    subprocess.run([sys.executable, "-m", "examples.table_study", "--out", TABLE, "--emulators", "gcp"], check=True)
    subprocess.run([sys.executable, "-m", "emulation.consortium"], check=True)
    if any(summary["same_model_as_embedded"] is False for summary in summaries.values()):
        raise SystemExit(1)


def _run(out: str, options: list[str]) -> dict[str, Any]:
    began = time.monotonic()
    subprocess.run([sys.executable, "-m", "examples.digits", "--out", out, *options], check=True)
    summary: dict[str, Any] = json.loads(Path(out, "summary.json").read_text(encoding="utf-8"))
    return summary | {"took": time.monotonic() - began}


def _in_words(summary: dict[str, Any]) -> str:
    wait = median(summary["last_upload_to_model_seconds"])
    same = {True: "the same bytes as", False: "NOT the same bytes as", None: "noise of its own, beside"}
    compared = f"{same[summary['same_model_as_embedded']]} the run in one process ({summary['embedded_accuracy']:.3f})"
    return (
        f"parent in {summary['emulated']['parent']}, {summary['rounds']} rounds, "
        f"accuracy {summary['federated_accuracy']:.3f}; {compared}; last upload to model {wait:.2f} s (median); took "
        f"{summary['took']:.0f} s"
    )


if __name__ == "__main__":
    main()
