"""The global model must have the shapes of the arrays that a script passes as `like`."""

import numpy as np
import pytest

from fedbucket.api.connect.agreed_model import require_template_shapes
from fedbucket.protocol.errors import TaskError

WEIGHTS = {"dense/kernel": np.zeros((2, 3)), "dense/bias": np.zeros(3)}


def test_a_template_with_the_same_shapes_is_accepted():
    require_template_shapes({"dense": {"kernel": np.ones((2, 3)), "bias": np.ones(3)}}, WEIGHTS)


def test_a_missing_tensor_is_left_for_a_later_check():
    require_template_shapes({"scale": np.ones(3)}, WEIGHTS)


def test_error_names_the_tensor_and_both_shapes():
    transposed = {"dense": {"kernel": np.ones((3, 2)), "bias": np.ones(3)}}
    with pytest.raises(TaskError, match=r"'dense/kernel'.*\(2, 3\), expected \(3, 2\)"):
        require_template_shapes(transposed, WEIGHTS)
