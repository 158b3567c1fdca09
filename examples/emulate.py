"""`python -m examples.emulate`: five runs across two emulated clouds and a client's own machine.

1. The digits example without differential privacy (DP), with the parent in Google Cloud. The model must equal the model
   of a local run in one process, which summary.json calls the "embedded" run.
2. The same with the parent in Azure.
3. The digits with DP and secure aggregation. A comparison with the first run shows the time that masking adds.
4. A table study in cloud functions that have no PyTorch (`examples.table_study`).
5. A consortium's studies (`emulation.consortium`).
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
RUNS = {  # the options of runs 1 to 3, by output folder
    PLAIN: ["--no-privacy", "--emulators", "gcp"],
    "runs/emulate-azure": ["--no-privacy", "--emulators", "azure"],
    MASKED: ["--masked", "--emulators", "gcp"],
}


def main() -> None:
    """Run all five and print their results. Exit with 1 if a noiseless run differs from the run in one process."""
    summaries = {out: _run(out, options) for out, options in RUNS.items()}
    for out, summary in summaries.items():
        print(f"{out}: {_describe_summary(summary)}")
    plain = median(summaries[PLAIN]["last_upload_to_model_seconds"])
    masked = median(summaries[MASKED]["last_upload_to_model_seconds"])
    print(f"last upload to model: {plain:.2f} s without secure aggregation, {masked:.2f} s with it (medians)")
    subprocess.run([sys.executable, "-m", "examples.table_study", "--out", TABLE, "--emulators", "gcp"], check=True)
    subprocess.run([sys.executable, "-m", "emulation.consortium"], check=True)
    # The field is None for a run with DP, whose random noise makes the models differ.
    if any(summary["same_model_as_embedded"] is False for summary in summaries.values()):
        raise SystemExit(1)


def _run(out: str, options: list[str]) -> dict[str, Any]:
    start = time.monotonic()
    subprocess.run([sys.executable, "-m", "examples.digits", "--out", out, *options], check=True)
    summary: dict[str, Any] = json.loads(Path(out, "summary.json").read_text(encoding="utf-8"))
    return summary | {"took": time.monotonic() - start}


def _describe_summary(summary: dict[str, Any]) -> str:
    latency = median(summary["last_upload_to_model_seconds"])
    local_model = f"the local run's model (accuracy {summary['embedded_accuracy']:.3f})"
    if summary["same_model_as_embedded"] is None:
        comparison = f"the model has different privacy noise from {local_model}"
    elif summary["same_model_as_embedded"]:
        comparison = f"the model is identical to {local_model}"
    else:
        comparison = f"the model is NOT identical to {local_model}"
    return (
        f"coordinator in {summary['emulated']['parent']}, {summary['rounds']} rounds, "
        f"accuracy {summary['federated_accuracy']:.3f}; {comparison}; last upload to model {latency:.2f} s (median); "
        f"took {summary['took']:.0f} s"
    )


if __name__ == "__main__":
    main()
