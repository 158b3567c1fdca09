"""The decision of a first look."""

import numpy as np
import pytest

from fedbucket.protocol.added_scaling import is_needed

CASES = {
    "standardised": ("input_scaling", 30, [0.75, 0.2, 0.05, 0], 0.005, False),
    "large": ("input_scaling", 30, [0.7, 0, 0.2, 0.1], 0.04, True),
    "rarely huge": ("input_scaling", 30, [0.97, 0, 0, 0.03], 0.005, True),
    "huge only by noise": ("input_scaling", 30, [0.97, 0, 0, 0.03], 0.02, False),
    "tiny": ("input_scaling", 30, [0.3, 0.7, 0, 0], 0.005, True),
    "one target of a usual size": ("target_scaling", 1, [1, 0, 0, 0], 0.005, True),
    "many such targets": ("target_scaling", 64, [1, 0, 0, 0], 0.005, False),
    "no regression": ("target_scaling", 1, [0, 0, 0, 0], 0.005, False),
}


@pytest.mark.parametrize(("kind", "columns", "shares", "noise_sd", "expected"), CASES.values(), ids=CASES)
def test_a_layer_is_needed_for_values_of_an_unusual_size(kind, columns, shares, noise_sd, expected):
    assert is_needed(f"first.{kind}", columns, np.array(shares), noise_sd) == expected
