"""Compare several runs: the settings that differ, their metrics, and their privacy cost."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from statistics import fmean
from typing import Any

from fedbucket.learners.results.comparison import metric_order
from fedbucket.learners.results.scores import Gain, gains
from fedbucket.protocol.notices import Notice
from fedbucket.reports.content.facts import Run
from fedbucket.reports.content.recorded import Recorded, Spent, spent
from fedbucket.wording import DASH, brief, gained, label, metric, short, significant

_OF_EPSILON = {"privacy.unit", "privacy.adjacency", "privacy.delta"}  # needed to interpret an ε
_LONGEST = 24  # maximum characters of a setting's value in a table


@dataclass(frozen=True)
class Beside:
    """One run of a comparison.

    Attributes:
        metrics: of its last model, on the test set, on the clients' held-out rows, or as the clients shared them.
        gains: the gain over the first run, by metric. Empty unless both were evaluated on the same rows.
        errors: the standard error of each metric, for a model with its own private evaluation.
    """

    run: Run
    metrics: Mapping[str, float]
    gains: Mapping[str, Gain]
    spent: Spent | None
    errors: Mapping[str, float] = field(default_factory=dict)
    notices: tuple[Notice, ...] = ()


@dataclass(frozen=True)
class Compared:
    """The runs by name, and the values of the settings that differ, by path and run."""

    runs: Mapping[str, Beside]
    settings: Mapping[str, Mapping[str, Any]]

    @property
    def metrics(self) -> list[str]:
        """The names of all metrics, accuracy first."""
        return metric_order({name for each in self.runs.values() for name in each.metrics})

    @property
    def in_json(self) -> dict[str, Any]:
        """The comparison as `--json` prints it."""
        runs = {
            name: {
                "rounds": len(each.run.rounds) or each.run.hidden_rounds,
                "standard_errors": each.errors,
                "finished": each.run.finished,
                "metrics": each.metrics,
                "gains_over_the_first": {metric: gain.model_dump() for metric, gain in each.gains.items()},
                "privacy": asdict(each.spent) if each.spent else None,
                "privacy_statement": each.run.privacy.get("statement"),
                "seconds": each.run.seconds,
                "notices": [notice.to_json() for notice in each.notices],
            }
            for name, each in self.runs.items()
        }
        return {"runs": runs, "settings": self.settings}


def compare(runs: Mapping[str, Recorded]) -> Compared:
    """Compare the runs, with the first as the baseline."""
    first = next(iter(runs.values()))
    parameters = {name: each.parameters for name, each in runs.items()}
    paths = sorted({path for values in parameters.values() for path in values})
    settings = {path: {name: values.get(path) for name, values in parameters.items()} for path in paths}
    differ = {path for path, values in settings.items() if len({json.dumps(value) for value in values.values()}) > 1}
    if "privacy.epsilon" in differ:
        differ |= _OF_EPSILON & set(paths)
    return Compared(
        {name: _beside(each, first) for name, each in runs.items()},
        {path: values for path, values in settings.items() if path in differ},
    )


def _beside(each: Recorded, first: Recorded) -> Beside:
    run = each.run
    gained_over = {} if each is first or not _same_rows(each, first) else _gains(each, first)
    metrics = _last_metrics(each)
    errors = {}
    if not metrics:
        metrics = {name: estimate.value for name, estimate in each.result.estimates.items()}
        errors = {name: estimate.error for name, estimate in each.result.estimates.items()}
    return Beside(run, metrics, gained_over, spent(each.summary["privacy"]), errors, each.result.notices)


def _gains(each: Recorded, first: Recorded) -> Mapping[str, Gain]:
    return gains(each.scores["federated"], first.scores["federated"])


def _same_rows(each: Recorded, other: Recorded) -> bool:
    """Return whether two runs were evaluated on the same rows.

    The constant baseline serves as a fingerprint: other rows are very unlikely to give it the same jackknife scores.
    """
    answers = [run.scores.get("constant") for run in (each, other)]
    return (
        None not in answers and answers[0] == answers[1] and "federated" in each.scores and "federated" in other.scores
    )


def _last_metrics(recorded: Recorded) -> Mapping[str, float]:
    run = recorded.run
    if not run.trained:
        return {}
    if run.results:
        return {name: result.values["federated"] for name, result in run.results.items()}
    if "federated" in recorded.scores:
        return recorded.scores["federated"].metrics
    measured = (run.measured(round_) for round_ in reversed(run.rounds))
    return next(filter(None, measured), {})


def results_table(found: Compared) -> list[list[str]]:
    """Return the header and one row per run. Every ε comes with its unit and δ."""
    over = f"over {brief(next(iter(found.runs)), _LONGEST)}"
    some_gains = {name for each in found.runs.values() for name in each.gains}
    private = any(each.spent for each in found.runs.values())
    head = ["", "rounds"]
    for name in found.metrics:
        head += [name, over] if name in some_gains else [name]
    rows = []
    for run_name, each in found.runs.items():
        row = [run_name, str(len(each.run.rounds) or each.run.hidden_rounds)]
        for name in found.metrics:
            error = ""
            if name in each.errors:
                error = f" ± {significant(each.errors[name], 2)}"
            row.append(metric(name, each.metrics[name]) + error if name in each.metrics else DASH)
            if name in some_gains:
                row.append(gained(name, each.gains[name]) if name in each.gains else "")
        rows.append(row + (_format_spent(each.spent) if private else []))
    return [head + (["ε", "unit", "δ"] if private else []), *rows]


def _format_spent(cost: Spent | None) -> list[str]:
    if cost is None:
        return ["no guarantee", "", ""]
    unmasked = ""
    if cost.epsilon_if_masks_fail:
        unmasked = f" ({cost.epsilon_if_masks_fail:.4g} if secure aggregation fails)"
    status = "agreed" if cost.agreed else "spent"
    return [f"{cost.epsilon:.3g} {status}{unmasked}", cost.unit, short(cost.delta)]


def settings_table(found: Compared) -> list[list[str]]:
    """Return the header and one row per setting that differs."""
    rows = [[path, *(_value(value) for value in values.values())] for path, values in found.settings.items()]
    return [["", *(brief(run, _LONGEST) for run in found.runs)], *rows]


def _value(value: object) -> str:
    if value is None:
        return DASH
    return brief(" ".join(value.split()) if isinstance(value, str) else json.dumps(value, ensure_ascii=False), _LONGEST)


def notes(found: Compared) -> Sequence[str]:
    """Return the notes that qualify the table of results."""
    lines = [f"{run_name}: {notice}" for run_name, each in found.runs.items() for notice in each.notices]
    lines += [
        f"{run_name}: has not finished"
        for run_name, each in found.runs.items()
        if each.run.purpose and not each.run.finished
    ]
    if any(each.errors for each in found.runs.values()):
        lines.append("± is one standard error of a model's own evaluation on the clients' held-out rows.")
    lines += [_over_seeds(found)] if set(found.settings) == {"train.seed"} and found.metrics else []
    if any(each.run.by_client and not each.run.results for each in found.runs.values()):
        lines.append("Without a common test set, metrics are means over the clients' held-out rows.")
    if any(each.gains for each in found.runs.values()):
        lines.append(
            "Gains have 95 % intervals over the test rows, which are the same (accuracy: in points). They do not "
            "include variation from seeds or noise."
        )
    elif found.metrics:
        lines.append("No gains: the runs were not evaluated on the same test rows.")
    if any(each.spent and not each.spent.agreed for each in found.runs.values()):
        lines.append("ε is that of the client which spent most.")
    return lines


def _over_seeds(found: Compared) -> str:
    """Return the mean and range of each metric over runs that differ only in their seed."""
    ranges = []
    for name in found.metrics:
        values = [each.metrics[name] for each in found.runs.values() if name in each.metrics]
        ends = f"{metric(name, min(values))} to {metric(name, max(values))}"
        ranges.append(f"{label(name)} {metric(name, fmean(values))} on average ({ends})")
    return f"Over {len(found.runs)} seeds: {', '.join(ranges)}."
