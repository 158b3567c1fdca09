"""The range of a figure over the sites keeps its order when it is rounded."""

import pytest

from fedbucket.learners.results.intervals import estimate_from_sd
from fedbucket.table_models.validation.presentation import _format_extremes


@pytest.mark.parametrize(
    ("name", "lowest", "highest", "expected"),
    [
        ("auc", (0.746, 0.02), (0.748, 0.004), ("0.746", "0.748")),
        ("auc", (0.751, 0.02), (0.762, 0.02), ("0.75", "0.76")),
        ("mean_error", (1.46, 2), (1.48, 0.004), ("1.5", "1.5")),
    ],
)
def test_extremes_are_rounded_alike(name, lowest, highest, expected):
    """`lowest` and `highest` are each a site's figure and its standard error."""
    assert _format_extremes(name, estimate_from_sd(*lowest), estimate_from_sd(*highest)) == expected
