"""Table models in Python: `fedbucket.load`, `Run.model`, and data frames.

Two fixtures come from conftest.py. `trained()` returns the folder of a finished run, and `awkward` is a CSV file with
missing, unknown, unreadable and extreme cells.
"""

import shutil
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
import torch

import fedbucket
from fedbucket.protocol.errors import TaskError
from tests.support.learners.table_studies import outputs, rows, run_predict, write_study, write_table

pytestmark = pytest.mark.filterwarnings("ignore:.* values :UserWarning")

CONVERSIONS = {
    "as read": lambda frame: frame,
    "nullable": lambda frame: frame.convert_dtypes(),
    "arrow": lambda frame: frame.convert_dtypes(dtype_backend="pyarrow"),
    "objects": lambda frame: frame.astype(object),
    "categorical": lambda frame: frame.astype("category"),
    "float32": lambda frame: frame.astype({"age": "float32", "dose": "Float32"}),
    "datetime": lambda frame: frame.assign(seen=pd.to_datetime(frame.seen, format="%d.%m.%Y")),
    "other index": lambda frame: frame.set_index(frame.index[::-1]),
    "dict": lambda frame: frame.to_dict("list"),
}


@pytest.mark.sampled(cases=4)
@pytest.mark.lengthy
@pytest.mark.parametrize("conversion", CONVERSIONS)
def test_a_frame_gives_the_same_as_its_csv_file(trained, tmp_path, conversion):
    row_with_one_input = [40, "", "", "north", "", ""]
    path = write_table(tmp_path / "new.csv", [*rows(40, seed=3), row_with_one_input])
    frame = CONVERSIONS[conversion](pd.read_csv(path))
    scored = run_predict(trained(), path)
    model = fedbucket.load(shutil.copy(trained() / "model.safetensors", tmp_path))
    assert model.classes == ("no", "yes")
    assert model.predict_proba(frame).tolist() == outputs(scored)
    assert model.predict(frame).tolist() == [row["prediction"] for row in scored]


@pytest.mark.lengthy
@pytest.mark.parametrize("wards", [["007", "3", ""], ["true", "true", ""], ["true"] * 3])
def test_categories_survive_pandas_type_inference(trained, tmp_path, wards):
    path = write_table(tmp_path / "new.csv", [[0, 50, 1, ward, "", ""] for ward in wards])
    for frame in (pd.read_csv(path), pd.read_csv(path).convert_dtypes()):
        model = fedbucket.open(trained()).model()
        from_python = model.predict_proba(frame).tolist()
        from_command_line = outputs(run_predict(trained(), path))
        assert from_python == from_command_line


@pytest.mark.lengthy
def test_a_frame_is_checked_like_a_file(trained, tmp_path):
    frame = pd.read_csv(write_table(tmp_path / "new.csv", rows(30)))
    model = fedbucket.open((trained() / "buckets/parent").as_uri()).model()
    assert model.predict_proba(frame[:0]).shape == (0, 2)
    with pytest.raises(TaskError, match="'ward'"):
        model.predict(frame.drop(columns="ward"))
    with pytest.raises(TaskError, match="another unit"):
        model.predict(frame.assign(age=frame.age * 365))
    with pytest.warns(UserWarning, match="'age': 30 of 30 values outside"):
        assert len(model.predict(frame.assign(age=frame.age * 365), allow_out_of_range=True)) == 30


@pytest.mark.lengthy
def test_collapsed_range_only_warns(trained, tmp_path):
    """Noise can collapse a learned range. Values outside such a range are no evidence of a wrong unit."""
    model = fedbucket.open(trained()).model()
    ranges = model.predictor.ranges.copy()
    ranges[0] = 0, 2e-12  # shrink the learned range of `age` almost to a point
    model = replace(model, predictor=replace(model.predictor, ranges=ranges))

    def predict_new_rows():
        frame = pd.read_csv(write_table(tmp_path / "new.csv", rows(30)))
        return model.predict(frame)

    with pytest.warns(UserWarning, match="'age': 30 of 30 values outside"):
        assert len(predict_new_rows()) == 30


@pytest.mark.lengthy
def test_logistic_model_loads_as_a_module_or_table_model(tmp_path, awkward):
    fedbucket.run(write_study(tmp_path / "study", "logistic", "binary", 200), out=tmp_path / "run", baselines=False)
    bucket = tmp_path / "run/buckets/parent"
    public = bucket / "study/public"
    weights = bucket / "study/public/models/000002.safetensors"
    trained_weight = fedbucket.open(tmp_path / "run").model().weight
    assert torch.equal(fedbucket.open(bucket.as_uri()).model().weight, trained_weight)
    assert torch.equal(fedbucket.load(weights, task=public / "federation.json").weight, trained_weight)
    expected = outputs(run_predict(bucket.as_uri(), awkward))
    np.testing.assert_array_equal(fedbucket.load(weights).predict_proba(pd.read_csv(awkward)), expected)
    with pytest.raises(TaskError, match="no fitted round"):
        fedbucket.load(public / "models/000000.safetensors").predict(pd.read_csv(awkward))
