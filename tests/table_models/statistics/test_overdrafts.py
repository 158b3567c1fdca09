"""A few values on the other side of 0 do not withhold a private mean."""

import numpy as np
import pytest

from benchmarks.tables.ragged_coverage import measure_means
from fedbucket.table_models.statistics.summaries import BinnedColumn

EDGES = np.array([-50_000.0, 0, 1000, 2000, 3000, 5000, 7000, 50_000, 100_000, 300_000])


@pytest.mark.lengthy
def test_means_are_given_and_covered():
    means = measure_means(0.03, site_rows=2000, runs=12)
    assert means["given"] >= 0.95
    assert means["coverage"] >= 0.9


@pytest.mark.parametrize("sign", [1, -1])
def test_coarse_bins_do_not_distort_the_mean(sign):
    generator = np.random.default_rng(0)
    values = sign * np.append(generator.lognormal(8, 0.8, 5820), -generator.lognormal(6, 1, 180))
    edges = np.sort(sign * EDGES)
    counts = np.bincount(np.searchsorted(edges, values), minlength=len(edges) + 1).astype(float)
    assert BinnedColumn(edges, counts, 15).summarise().mean.value == pytest.approx(values.mean(), rel=0.05)


def test_many_rows_of_unknown_size_still_withhold_it():
    counts = np.array([0.0, 3000, 1000, 1000, 1000, 0, 0, 0, 0, 0, 0])
    assert "too wide" in BinnedColumn(EDGES, counts, 15).summarise().mean
