"""A model predicts for the frame that it was fitted on, however its columns are named."""

import numpy as np
import pyarrow as pa
import pytest

import fedbucket

NAMES = ["Age\n(years)", "two  spaces", "no\xa0break", "en–dash", "cafe\u0301", "\ufeffmarked", "", 7]


@pytest.mark.lengthy
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_untidy_names_are_found_in_columns_and_in_the_index(frame):
    random = np.random.default_rng(0)
    for name in NAMES:
        frame[name] = random.normal(size=len(frame)).round(1)
    frame = frame.set_index(NAMES[0])
    study = fedbucket.new(frame, site="hospital", target="died", model="glm", privacy=False)
    model = study.run(quiet=True).model()
    assert len(model.table.inputs) == len(NAMES) + 2  # with "age" and "treated"
    predicted = model.predict(frame)
    assert len(predicted) == len(frame)
    arrow_table = pa.table(frame.reset_index().rename(columns=str))  # Arrow's column names are strings
    np.testing.assert_array_equal(model.predict(arrow_table), predicted)
