"""How often the random-effects interval of a per-site regression contains the mean of the sites' true effects.

    python -m benchmarks.tables.random_effects --studies 4000 [--json OUT]

Each site is a trial in which half of the patients are treated. A site's true log odds ratio is normal with mean
log(0.6) and standard deviation τ. The treatment is the only input, so each site's logistic regression is computed in
closed form from its 2 × 2 table. As in a real study, a site is left out if a cell is empty (separation).
"""

from itertools import product
from pathlib import Path

import click
import numpy as np
from scipy.special import expit, logit

from benchmarks.printing import publish
from fedbucket.learners.results.intervals import Estimate, estimate_from_sd
from fedbucket.learners.results.pooling import pool

_MEAN_EFFECT = np.log(0.6)
_SITES = (2, 3, 5, 10, 20)
_TAUS = (0.0, 0.2, 0.5)
# Each design is (rows of the first site, rows of each other site, risk without treatment).
DESIGNS = {"equal": (500, 500, 0.3), "one large": (5000, 200, 0.3), "few events": (200, 200, 0.05)}


def draw_estimates(design: str, sites: int, tau: float, generator: np.random.Generator) -> list[Estimate]:
    """Return the estimated log odds ratio of each site that can be fitted."""
    first_rows, other_rows, risk = DESIGNS[design]
    arm_sizes = np.array([first_rows] + [other_rows] * (sites - 1)) // 2
    true_effects = generator.normal(_MEAN_EFFECT, tau, sites)
    treated_events = generator.binomial(arm_sizes, expit(logit(risk) + true_effects))
    untreated_events = generator.binomial(arm_sizes, risk)
    tables = np.column_stack(
        [treated_events, arm_sizes - treated_events, untreated_events, arm_sizes - untreated_events]
    )

    estimates = []
    for cells in tables:
        if cells.all():  # an empty cell of the 2 × 2 table means separation
            log_odds_ratio = np.log(cells) @ [1, -1, -1, 1]  # log(ad / bc), for the cells a, b, c, d
            standard_error = np.sqrt((1 / cells).sum())  # Woolf's formula
            estimates.append(estimate_from_sd(log_odds_ratio, standard_error))
    return estimates


def measure_coverage(design: str, sites: int, tau: float, studies: int) -> float:
    """Return the share of intervals that contain the mean effect. Studies that cannot be pooled are skipped."""
    generator = np.random.default_rng(0)
    summaries = (pool(draw_estimates(design, sites, tau, generator), scale="identity") for _ in range(studies))
    intervals = [summary.mean.ends for summary in summaries if summary is not None]
    return float(np.mean([low <= _MEAN_EFFECT <= high for low, high in intervals]))


@click.command()
@click.option("--studies", default=4000, show_default=True, help="Studies per design, τ and number of sites.")
@click.option("--json", "out", type=click.Path(path_type=Path))
def main(studies: int, out: Path | None) -> None:
    """Print the coverage by design, τ and number of sites."""
    lines = []
    for design, tau in product(DESIGNS, _TAUS):
        coverages = {str(sites): round(measure_coverage(design, sites, tau, studies), 2) for sites in _SITES}
        lines.append({"design": design, "τ": tau, **coverages})
    publish(lines, out)


if __name__ == "__main__":
    main()
