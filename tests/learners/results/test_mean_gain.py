"""The interval of the sites' mean gain contains the true gain, also at unequal sites."""

import numpy as np
import pytest
from scipy.special import expit

from fedbucket.learners.evaluation.table_metrics import measure, score_outputs
from fedbucket.learners.results.scores import gains
from fedbucket.learners.results.verdict import average_gains

RUNS = 200


def draw(rows, generator):
    """Return the probabilities of a better and a worse model, and the outcomes."""
    signal = generator.normal(size=rows)
    outcomes = (generator.random(rows) < expit(1.5 * signal)).astype(int)
    risks = [expit(1.5 * signal + generator.normal(0, noise_sd, rows)) for noise_sd in (0.5, 1.0)]
    better, worse = (np.column_stack([1 - risk, risk]) for risk in risks)
    return better, worse, outcomes


@pytest.mark.slow
@pytest.mark.lengthy
@pytest.mark.parametrize("sizes", [[100] * 3, [600, 200, 80, 40, 30, 20, 20, 20]], ids=["equal", "unequal"])
def test_the_interval_covers_the_true_gain(sizes):
    generator = np.random.default_rng(0)
    better, worse, outcomes = draw(1_000_000, generator)
    better_metrics = measure(better, outcomes)
    worse_metrics = measure(worse, outcomes)
    rows = {f"site-{number}": size for number, size in enumerate(sizes)}

    covers = {"auc": [], "accuracy": []}
    for _ in range(RUNS):
        by_site = {}
        for site, size in rows.items():
            better, worse, outcomes = draw(size, generator)
            by_site[site] = gains(score_outputs(better, outcomes), score_outputs(worse, outcomes))
        for metric, results in covers.items():
            mean = average_gains({site: by_site[site].get(metric) for site in rows}, rows)
            results.append(mean.low <= better_metrics[metric] - worse_metrics[metric] <= mean.high)
    coverage = {metric: np.mean(results) for metric, results in covers.items()}
    assert 0.93 <= coverage["auc"] < 1
    assert 0.93 <= coverage["accuracy"] < 1
