"""A data frame that lacks an agreed column is refused, or gets zeros and a warning."""

import numpy as np
import pandas as pd
import pytest

from fedbucket.networks.pytorch.data.agreed_names import select_columns
from fedbucket.protocol.errors import TaskError

DATASET = (pd.DataFrame({"age": [40.0, 50.0], "dose": [1.0, 2.0]}), np.array([0, 1]))
AGREED = ["age", "smoker", "dose"]


def select(is_strict):
    return select_columns(DATASET, AGREED, "train()", lambda _: set(), is_strict=is_strict, is_private=not is_strict)


def test_a_missing_column_counts_as_zero_with_a_warning():
    (inputs, _), notices = select(is_strict=False)
    np.testing.assert_array_equal(inputs.values, [[40, 0, 1], [50, 0, 2]])
    assert [notice.code for notice in notices] == ["data-doubt"]
    assert "smoker" in notices[0].sentence


def test_a_strict_check_refuses_a_missing_column():
    with pytest.raises(TaskError, match=r"missing.*smoker"):
        select(is_strict=True)
