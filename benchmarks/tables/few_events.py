"""How often a validation's intervals contain the true figure, at a site that has 0 to 20 events.

    python -m benchmarks.tables.few_events --runs 200 [--json OUT]

A site has 1,000 generated rows whose predictions expect 60 events. The true risks are a fraction of these, so that on
average 0, 1, 3, 8 or 20 events occur. The summary is over four sites with the same true ratio.
"""

from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import click
import numpy as np

from benchmarks.printing import publish
from benchmarks.tables.validation import make_table, run_study
from fedbucket.learners.results.intervals import Estimate
from fedbucket.learners.validation.results import ValidationResults
from fedbucket.tables.rows.columns import Columns

RISKS = np.tile([0.02, 0.04, 0.06, 0.08, 0.10], 200)
EVENTS = (0, 1, 3, 8, 20)
_THRESHOLD = 0.05


def draw_site(events: float, is_survival: bool, generator: np.random.Generator) -> Columns:
    """Return rows with so many events on average, up to the time 1. For survival, a third is censored before that."""
    risks = RISKS * events / RISKS.sum()
    times = generator.exponential(size=len(risks)) / np.maximum(-np.log1p(-risks), 1e-12)
    if is_survival:
        censoring = generator.uniform(0, 3, len(risks))
    else:
        censoring = np.ones(len(risks))
    values = {"y": (times <= censoring).astype(np.int32), "t": np.minimum(times, censoring), "p": RISKS}
    return Columns(values, np.ones(len(risks)))


def compute_truth(events: float, is_survival: bool) -> dict[str, float]:
    """Return the figures of the distribution that `draw_site` draws from."""
    risks = RISKS * events / RISKS.sum()
    truth = {"observed_over_expected": events / RISKS.sum()}
    if is_survival:
        return truth | {"observed_risk": risks.mean()}
    truth["brier"] = (risks * (1 - RISKS) ** 2 + (1 - risks) * RISKS**2).mean()
    if events:
        wins = (1 + np.sign(RISKS[:, None] - RISKS)) / 2
        truth["auc"] = risks @ wins @ (1 - risks) / (risks.sum() * (1 - risks).sum())
        truth[f"sensitivity_at_{_THRESHOLD}"] = risks[RISKS >= _THRESHOLD].sum() / risks.sum()
    return truth


def judge_sites(
    events: float, is_survival: bool, epsilon: float | None, runs: int
) -> Iterator[tuple[str, bool | None]]:
    """Yield for the sites of `runs` studies each figure, and whether its interval covers; None if it is withheld."""
    table = make_table(True, thresholds=[_THRESHOLD], **({"time": "t", "horizon": 1.0} if is_survival else {}))
    truth = compute_truth(events, is_survival)
    generator = np.random.default_rng(0)
    for _ in range(runs):
        sites = {name: draw_site(events, is_survival, generator) for name in "abcd"}
        found = run_study(table, sites, epsilon, generator)
        for site in sites:
            yield from ((name, _contains(found[site].figures[name], value)) for name, value in truth.items())
        if events:  # a ratio of 0 has no logarithm
            results = ValidationResults(found["all"], {site: found[site] for site in sites}, {}, "rows", ())
            pooled = results.summarise("observed_over_expected")
            yield "summary", _contains(pooled.mean if pooled else "", truth["observed_over_expected"])


def _contains(figure: Estimate | str, value: float) -> bool | None:
    if isinstance(figure, str):
        return None
    return bool(figure.ends[0] - 1e-9 <= value <= figure.ends[1] + 1e-9)


@click.command()
@click.option("--runs", default=200, show_default=True, help="Studies of four sites, per number of events.")
@click.option("--json", "out", type=click.Path(path_type=Path))
def main(runs: int, out: Path | None) -> None:
    """Print each figure's coverage by the mean number of events, and in brackets the share that is given."""
    lines: dict[tuple[str, str], dict[str, str]] = defaultdict(lambda: dict.fromkeys(map(str, EVENTS), ""))
    for epsilon in (None, 2.0):
        for is_survival in (False, True):
            for events in EVENTS:
                trials = defaultdict(list)
                for name, covers in judge_sites(events, is_survival, epsilon, runs):
                    trials["survival: " * is_survival + name].append(covers)
                for name, own in trials.items():
                    given = [covers for covers in own if covers is not None]
                    if given:
                        cell = f"{np.mean(given):.2f} ({len(given) / len(own):.0%})"
                        lines[f"{epsilon or 'none'}", name][str(events)] = cell
    publish([{"ε": epsilon, "figure": name, **cells} for (epsilon, name), cells in lines.items()], out)


if __name__ == "__main__":
    main()
