"""onnxruntime and XGBoost match our predictions, also at thresholds, for missing values and unknown levels."""

import json
from functools import cache

import numpy as np
import onnx
import onnxruntime
import pandas as pd
import pytest

from fedbucket.protocol.errors import InvalidTensorFile
from fedbucket.protocol.model_file import TableModelFile
from fedbucket.table_models.trees.table_model import load_trees
from fedbucket.table_models.use.onnx_export import oldest_runtime, to_onnx
from tests.support.learners.forests import INPUTS, fit, generate, tree_table

xgboost = pytest.importorskip("xgboost")  # the extra `dev` installs it only on Linux

BOUNDED = INPUTS | {"b": {"kind": "numeric", "range": [5000.0, 90_000.0], "missing": 20_000.0}}
# Arguments of `fit_export_case`: the number of classes (0 for regression), whether `b` has a range, and the row count.
CASES = [(0, False, 1500), (2, False, 1500), (3, False, 1500), (2, True, 1500), (2, False, 12)]


@cache
def fit_export_case(classes, is_bounded, count):
    """Return a model, a frame with edge cases, and the model's outputs for that frame."""
    table = tree_table(classes, BOUNDED if is_bounded else INPUTS)
    _, state = fit(table, [generate(count, classes)], rounds=6)
    model = load_trees(TableModelFile(table, state, "none"), "test")
    rows = generate(600, classes, seed=5).values
    a = rows["a"].copy()
    # Give `a` values exactly at and just below its split thresholds, then a missing value and two extreme values.
    padded_cuts = model.predictor.cuts[0]
    cuts = padded_cuts[padded_cuts < 1e30][:100]  # unused entries hold the largest float32
    edge_cases = [*cuts, *np.nextafter(cuts, -np.inf), np.nan, 1e30, -1e30]
    a[: len(edge_cases)] = edge_cases
    ward_names = np.array(["p", "q", "r", "s", "t", "other"])
    frame = pd.DataFrame({"a": a, "b": rows["b"], "ward": ward_names[rows["ward"]]})
    return model, frame, model.predictor.outputs({**rows, "a": a})


@pytest.mark.lengthy
@pytest.mark.parametrize("case", CASES)
def test_onnx_gives_the_same_predictions(case):
    model, frame, expected = fit_export_case(*case)
    content = to_onnx(model)
    assert oldest_runtime(content) == "1.21"
    assert "TreeEnsemble" in {node.op_type for node in onnx.load_from_string(content).graph.node}
    inputs = {}
    for name in frame:
        dtype = object if name == "ward" else float
        inputs[name] = frame[name].to_numpy(dtype)
    *_, outputs = onnxruntime.InferenceSession(content).run(None, inputs)
    np.testing.assert_allclose(outputs.reshape(expected.shape), expected, rtol=1e-7)


@pytest.mark.lengthy
@pytest.mark.parametrize("case", CASES)
def test_xgboost_predictions_match_and_shap_values_add_up(case):
    model, frame, expected = fit_export_case(*case)
    booster = xgboost.Booster(model_file=bytearray(model.to_xgboost()))
    levels = json.loads(booster.attr("levels"))["ward"]
    known_wards = frame["ward"].where(frame["ward"].isin(levels))  # an unknown level becomes a missing value
    ward = pd.Categorical(known_wards, levels)
    matrix = xgboost.DMatrix(frame.assign(ward=ward), enable_categorical=True)
    predicted = booster.predict(matrix).reshape(len(frame), -1)
    # With two classes, XGBoost returns only the last class's probability.
    column_count = predicted.shape[1]
    np.testing.assert_allclose(predicted, expected[:, -column_count:], rtol=1e-5, atol=1e-6)
    contributions = booster.predict(matrix, pred_contribs=True).sum(axis=-1)
    np.testing.assert_allclose(contributions, booster.predict(matrix, output_margin=True), rtol=1e-4, atol=1e-4)


def test_importances_equal_the_gains_that_xgboost_reads():
    model, _, _ = fit_export_case(classes=2, is_bounded=False, count=1500)
    gains = xgboost.Booster(model_file=bytearray(model.to_xgboost())).get_score(importance_type="total_gain")
    total_gain = sum(gains.values())
    shares = {name: gain / total_gain for name, gain in gains.items()}
    assert model.importances == pytest.approx(shares, rel=1e-4)
    assert list(model.importances)[-1] == "ward"  # sorted largest first, and `generate` gives it the least effect


@pytest.mark.parametrize("name", ["model.losses", "model.increments"])
def test_a_damaged_file_is_refused(name):
    model, _, _ = fit_export_case(classes=2, is_bounded=False, count=1500)
    with_nan = {**model.state, name: model.state[name] * np.nan}
    without_tensor = {key: tensor for key, tensor in model.state.items() if key != name}
    for state in (with_nan, without_tensor):
        with pytest.raises(InvalidTensorFile, match=name):
            load_trees(TableModelFile(model.table, state, "none"), "test")
