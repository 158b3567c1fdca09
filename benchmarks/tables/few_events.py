"""How often a validation's intervals contain the true figure, at a site that has 0 to 20 events.

    python -m benchmarks.tables.few_events --runs 200 [--json OUT]

A validation study measures how well existing predictions fit the sites' outcomes. A figure is one of its metrics.

A site has 1,000 generated rows whose predicted risks add up to 60 events. The true risks are a fraction of the
predicted risks, so that on average 0, 1, 3, 8 or 20 events occur. The figure "summary" pools the ratios of observed to
expected events of four such sites.
"""

from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import click
import numpy as np

from benchmarks.printing import publish
from benchmarks.tables.validation import make_table, run_study
from fedbucket.learners.results.intervals import Estimate
from fedbucket.table_models.validation.results import ValidationResults
from fedbucket.tables.rows.columns import Columns

RISKS = np.tile([0.02, 0.04, 0.06, 0.08, 0.10], 200)  # each row's predicted risk
EVENTS = (0, 1, 3, 8, 20)  # the mean numbers of events at a site
_THRESHOLD = 0.05  # the predicted risk at which sensitivity is measured


def draw_site(events: float, is_survival: bool, generator: np.random.Generator) -> Columns:
    """Return rows in which, on average, `events` events occur by time 1.

    The columns are the event indicator `y`, the follow-up time `t` and the predicted risk `p`. For survival, a third of
    the rows is censored before time 1.
    """
    true_risks = RISKS * events / RISKS.sum()
    hazards = -np.log1p(-true_risks)  # solves risk = 1 − exp(−hazard), the risk by time 1
    hazards = np.maximum(hazards, 1e-12)  # avoids a division by zero if `events` is 0
    times = generator.exponential(size=len(true_risks)) / hazards
    if is_survival:
        censoring = generator.uniform(0, 3, len(true_risks))
    else:
        censoring = np.ones(len(true_risks))
    values = {"y": (times <= censoring).astype(np.int32), "t": np.minimum(times, censoring), "p": RISKS}
    return Columns(values, weights=np.ones(len(true_risks)))


def compute_truth(events: float, is_survival: bool) -> dict[str, float]:
    """Return the figures of the distribution that `draw_site` draws from."""
    true_risks = RISKS * events / RISKS.sum()
    truth = {"observed_over_expected": events / RISKS.sum()}
    if is_survival:
        return truth | {"observed_risk": true_risks.mean()}
    loss_with_event = (1 - RISKS) ** 2
    loss_without_event = RISKS**2
    expected_losses = true_risks * loss_with_event + (1 - true_risks) * loss_without_event
    truth["brier"] = expected_losses.mean()
    if events:  # without events, the AUC and the sensitivity are undefined
        # wins[i, j] is 1 if row i has a higher predicted risk than row j, 1/2 for a tie, and otherwise 0.
        wins = (1 + np.sign(RISKS[:, None] - RISKS)) / 2
        # Each pair is weighted by the probability that row i has an event and row j has none.
        expected_wins = true_risks @ wins @ (1 - true_risks)
        expected_pairs = true_risks.sum() * (1 - true_risks).sum()
        truth["auc"] = expected_wins / expected_pairs
        truth[f"sensitivity_at_{_THRESHOLD}"] = true_risks[RISKS >= _THRESHOLD].sum() / true_risks.sum()
    return truth


def score_sites(
    events: float, is_survival: bool, epsilon: float | None, runs: int
) -> Iterator[tuple[str, bool | None]]:
    """Run `runs` studies, and yield (figure's name, whether its interval contains the truth) for every site.

    The second value is None if the figure was withheld.
    """
    survival = {"time": "t", "horizon": 1.0} if is_survival else {}
    table = make_table(is_class=True, thresholds=[_THRESHOLD], **survival)
    truth = compute_truth(events, is_survival)
    generator = np.random.default_rng(0)
    for _ in range(runs):
        sites = {name: draw_site(events, is_survival, generator) for name in "abcd"}
        findings = run_study(table, sites, epsilon, generator)
        for site in sites:
            yield from ((name, _contains(findings[site].figures[name], value)) for name, value in truth.items())
        if events:  # ratios are pooled on the log scale, so a true ratio of 0 is skipped
            by_site = {site: findings[site] for site in sites}
            results = ValidationResults(findings["all"], by_site, groups={}, unit="rows", notes=())
            pooled = results.summarise("observed_over_expected")
            yield "summary", _contains(pooled.mean if pooled else None, truth["observed_over_expected"])


def _contains(figure: Estimate | str | None, value: float) -> bool | None:
    """Return whether the figure's interval contains `value`. A withheld figure (a text or None) gives None."""
    if not isinstance(figure, Estimate):
        return None
    low, high = figure.ends
    return bool(low - 1e-9 <= value <= high + 1e-9)


def _format_coverages(events: float, is_survival: bool, epsilon: float | None, runs: int) -> dict[str, str]:
    """Return each figure's coverage, and in brackets the share of its intervals that is not withheld."""
    outcomes_by_figure = defaultdict(list)
    for name, covers in score_sites(events, is_survival, epsilon, runs):
        outcomes_by_figure[name].append(covers)
    prefix = "survival: " if is_survival else ""
    cells = {}
    for name, outcomes in outcomes_by_figure.items():
        released = [covers for covers in outcomes if covers is not None]
        if released:
            cells[prefix + name] = f"{np.mean(released):.2f} ({len(released) / len(outcomes):.0%})"
    return cells


@click.command()
@click.option("--runs", default=200, show_default=True, help="Studies of four sites, per number of events.")
@click.option("--json", "out", type=click.Path(path_type=Path))
def main(runs: int, out: Path | None) -> None:
    """Print each figure's coverage by the mean number of events, and in brackets the share that is not withheld."""
    empty_line = {str(events): "" for events in EVENTS}
    lines: dict[tuple[str, str], dict[str, str]] = defaultdict(empty_line.copy)
    for epsilon in (None, 2.0):
        for is_survival in (False, True):
            for events in EVENTS:
                for name, cell in _format_coverages(events, is_survival, epsilon, runs).items():
                    lines[str(epsilon or "none"), name][str(events)] = cell
    publish([{"ε": epsilon, "figure": name, **cells} for (epsilon, name), cells in lines.items()], out)


if __name__ == "__main__":
    main()
