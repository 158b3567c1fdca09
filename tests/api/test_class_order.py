"""The *event* is the class whose risk a model reports.

If `new` chooses the rarer class as the event, the columns of `predict_proba` stay in alphabetical order. Only an event
that the user names, as in "loan=bad", moves to the last column.
"""

import json

import numpy as np
import onnxruntime
import pandas as pd
import pytest

import fedbucket
from fedbucket.table_models.use.onnx_export import to_onnx

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")
RATES = np.random.default_rng(0).uniform(0, 10, 600)
LOANS = pd.DataFrame({"rate": RATES, "loan": np.where(RATES > 8, "bad", "good")})
CASES = {"rate": np.array([2.0, 9.5])}  # a good loan and a bad one


@pytest.mark.parametrize(
    ("target", "order"), [("loan", ("bad", "good")), ("loan=good", ("bad", "good")), ("loan=bad", ("good", "bad"))]
)
def test_only_a_named_event_moves_the_columns(target, order):
    assert fedbucket.new(LOANS, sites=2, target=target).settings.table.output_classes == order


@pytest.mark.lengthy
@pytest.mark.parametrize("kind", ["additive", "trees"])
def test_every_output_lists_the_classes_alphabetically(kind):
    study = fedbucket.new(LOANS, sites=2, target="loan", model=kind, privacy=False)
    model = study.run(baselines=False, quiet=True).model()
    assert model.outcome_class == "bad"
    assert model.classes == ("bad", "good")
    assert model.averages == pytest.approx((0.2, 0.8), abs=0.08)  # a fifth of the loans are bad
    probabilities = model.predict_proba(CASES)
    assert probabilities[:, 1] == pytest.approx([1, 0], abs=0.2)
    labels, exported = onnxruntime.InferenceSession(to_onnx(model)).run(None, CASES)
    assert labels.tolist() == model.predict(CASES).tolist() == ["good", "bad"]
    np.testing.assert_allclose(exported, probabilities, atol=1e-6)
    if kind == "trees":
        xgboost = pytest.importorskip("xgboost")
        booster = xgboost.Booster(model_file=bytearray(model.to_xgboost()))
        assert json.loads(booster.attr("classes")) == ["bad", "good"]
        np.testing.assert_allclose(booster.inplace_predict(pd.DataFrame(CASES)), probabilities[:, 1], atol=1e-5)
