"""The fast kernels of the table models, against their plain definitions."""

import numpy as np
import pytest

from fedbucket.table_models.regression.private_fit.clipped_sums import _multiply
from fedbucket.table_models.trees.binning import _count_cuts


def test_row_product_is_independent_of_other_rows():
    """Each column of `columns` is one row of data. Dropping rows must not change a single bit of the other results."""
    random = np.random.default_rng(0)
    matrix = random.normal(0, 1e12, (9, 31))
    columns = random.normal(size=(31, 2051))
    product = _multiply(matrix, columns)
    np.testing.assert_allclose(product, matrix @ columns, atol=1)  # the entries are of the order of 1e12
    for dropped in (1, 2, 3, 7, 1024, 2050, 2051):
        remaining = columns[:, dropped:]
        np.testing.assert_array_equal(_multiply(matrix, remaining), product[:, dropped:])


@pytest.mark.parametrize("count", [0, 1, 2, 3, 62, 63, 254, 255, 1022])
def test_bins_are_those_of_a_binary_search(count):
    cuts = np.sort(np.random.default_rng(0).integers(100, size=count)).astype(float)
    values = np.append(np.arange(-1, 101, 0.5), np.nan)
    # NumPy sorts NaN after infinity, so a last cut at infinity gives missing values their own bin.
    expected = np.searchsorted(np.append(cuts, np.inf), values, "right")
    np.testing.assert_array_equal(_count_cuts(cuts, values), expected)
