"""A site sends only the upper triangle of its Gram matrix."""

import numpy as np
import pytest

from fedbucket.table_models.encoder.learner import _pack_triangle, _unpack_triangle


def test_packing_keeps_the_matrix_and_its_norm(normals):
    rows = normals((5, 3))
    gram = rows.T @ rows
    packed = _pack_triangle(gram)
    assert np.linalg.norm(packed) == pytest.approx(np.linalg.norm(gram))
    np.testing.assert_allclose(_unpack_triangle(packed, 3), gram)
