"""The vectors that held-out examples add to a scoring round."""

import numpy as np
import pytest

from fedbucket.networks.tasks.score_vectors import FAILED_WEIGHT, encode_accuracy, encode_scores


def test_the_longest_vectors_fill_the_unit_ball():
    """A site would shorten a longer vector, so that correct examples would count less than wrong ones."""
    correct = encode_accuracy(1.0, np.array([0]))
    assert np.square(correct).sum() + FAILED_WEIGHT**2 == pytest.approx(1)
    assert np.linalg.norm(encode_scores(np.full(3, 2.0))) == pytest.approx(1)
