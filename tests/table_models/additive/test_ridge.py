"""`RidgeSystem` agrees with a general inverse."""

import numpy as np
import pytest

from fedbucket.table_models.additive.ridge import RidgeSystem


@pytest.mark.parametrize("sign", [1, -1], ids=["definite", "indefinite"])
@pytest.mark.parametrize("features", [5, 131])
def test_step_and_diagonal_are_those_of_the_inverse(features, sign):
    random = np.random.default_rng(features)
    design = random.normal(size=(200, features))
    design[:, 2] = 0
    curvature = design.T @ design
    curvature[-1, -1] *= sign
    penalties = random.uniform(0.001, 5, features)
    gradient = random.normal(size=features)
    inverse = np.linalg.inv(curvature + np.diag(penalties))
    step, diagonal = RidgeSystem(curvature).solve(penalties, gradient)
    assert step == pytest.approx(inverse @ gradient)
    assert diagonal == pytest.approx(inverse.diagonal())


def test_a_singular_matrix_still_gives_a_step():
    step, _ = RidgeSystem(-np.eye(2)).solve(np.ones(2), np.array([2.0, 4.0]))
    assert step == pytest.approx([1, 2])
