"""Write the folder of a finished run, without training anything."""

import json
from pathlib import Path
from typing import Any

from click.testing import CliRunner

from fedbucket.ui.cli import main
from tests.support.reports.report_runs import DP, make_rounds, make_summary, names
from tests.support.settings import federation_settings

CLIENTS = names(3)


def command_output(*arguments: object, status: int = 0) -> str:
    """Run a command, assert its exit status, and return its output."""
    invocation = CliRunner().invoke(main, list(map(str, arguments)))
    assert invocation.exit_code == status, (
        f"status {invocation.exit_code}\n{invocation.output}\n{invocation.exception!r}"
    )
    return invocation.output


def write_run(name: str, correct: int = 90, answer: int = 30, spent: float | None = None, **sections: Any) -> Path:
    """Write runs/NAME, whose model classifies the first `correct` of 100 test rows correctly.

    Args:
        answer: the number of test rows in the majority class. Changing it simulates a different test set.
        spent: the ε that the first client has spent, or None for a run without differential privacy.
        sections: sections of the federation's settings.
    """
    folder = Path("runs") / name
    folder.mkdir(parents=True)
    rounds = make_rounds(CLIENTS, 5)
    rounds[3]["shared_metrics"] = {CLIENTS[1]: {"accuracy": 0.7}}
    privacy = {"mechanism": "none"}
    if spent is not None:
        spending = {"epsilon_spent": spent, "epsilon_budget": 9.0, "delta": 1e-6}
        privacy = DP | {"epsilon": 8.0, "delta": 1e-5, "by_client": {CLIENTS[0]: spending}}
    settings = federation_settings(CLIENTS, **sections).model_dump(mode="json")
    summary_fields = {"gains": {}, "privacy": privacy, "settings": settings, "date": "2026-03-01"}
    summary = make_summary(CLIENTS, rounds, metrics={"federated": {"accuracy": correct / 100}}, **summary_fields)
    (folder / "summary.json").write_text(json.dumps(summary))
    log_lines = [json.dumps(round_) + "\n" for round_ in rounds]
    (folder / "rounds.jsonl").write_text("".join(log_lines))
    # By model and then by set of rows. The name of the common test set is "".
    scores = {
        "federated": {"": make_scores(correct)},
        "constant": {"": make_scores(answer) | {"answer": "majority class"}},
    }
    (folder / "comparison.json").write_text(json.dumps(scores))
    (folder / "model.safetensors").write_bytes(b"weights")
    return folder


def make_scores(correct: int) -> dict[str, Any]:
    """Return the scores of a model that is right on the first `correct` of 100 rows.

    Row r belongs to group r % 10. Each "partial" score leaves out one group, for a jackknife interval.
    """
    partial_accuracies = []
    for omitted_group in range(10):
        kept_rows = [row for row in range(100) if row % 10 != omitted_group]
        correct_rows = [row for row in kept_rows if row < correct]
        partial_accuracies.append(len(correct_rows) / len(kept_rows))
    return {
        "rows": 100,
        "metrics": {"accuracy": correct / 100},
        "partial": [{"accuracy": accuracy} for accuracy in partial_accuracies],
    }
