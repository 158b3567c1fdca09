"""Pickle an estimator of each kind with whichever fedbucket is importable, and record what it predicts.

`python -m tests.compatibility.pickled_estimators COMMIT` does so with a release, and stores `estimators.zip.xz`.
"""

import json
import pickle
import sys
import tempfile
import warnings
from pathlib import Path

import joblib
import numpy as np
import pandas as pd
from sklearn.pipeline import make_pipeline

import fedbucket

ROWS = 1500
SHOWN_ROWS = 6


def make_rows():
    random = np.random.default_rng(0)
    inputs = pd.DataFrame({"dose": random.integers(5, 50, ROWS), "route": random.choice(["oral", "injected"], ROWS)})
    inputs["day"] = pd.to_datetime("2020-01-01") + pd.to_timedelta(random.integers(0, 900, ROWS), "D")
    inputs["day"] = inputs.day.dt.strftime("%Y-%m-%d")
    sites = random.choice(["a", "b", "c"], ROWS)
    amount = inputs.dose + 5 * (sites == "a") + random.normal(0, 6, ROWS)
    return inputs, amount, sites


def fit_estimators():
    inputs, amount, sites = make_rows()
    is_ill = amount > 28
    classifier = fedbucket.FederatedClassifier
    private = classifier().fit(inputs, is_ill, sites=sites)
    estimators = {
        "private": private,
        "regressor": fedbucket.FederatedRegressor(privacy=False).fit(inputs, amount, sites=sites),
        "glm": classifier(model="glm").fit(inputs, is_ill, sites=sites),
        "trees": classifier(model="trees", privacy=False).fit(inputs, is_ill, sites=sites),
        "from-model": classifier.from_model(private.model_.at_site("a")),
    }
    if hasattr(private, "personalize"):
        estimators["personalized"] = private.personalize(inputs[:300], is_ill[:300], site="a")
    return estimators


def predict(estimator):
    inputs, _, sites = make_rows()
    method = getattr(estimator, "predict_proba", estimator.predict)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        return [method(inputs[:SHOWN_ROWS], sites=chosen).tolist() for chosen in (sites[:SHOWN_ROWS], None)]


def write_pickles():
    estimators = fit_estimators()
    for name, estimator in estimators.items():
        Path(f"{name}.pickle").write_bytes(pickle.dumps(estimator))
    unfitted = fedbucket.FederatedRegressor(epsilon=2.0)
    scorers = [fedbucket.SiteScorer("r2")] if hasattr(fedbucket, "SiteScorer") else []  # 0.4.0 has none
    joblib.dump([make_pipeline(estimators["private"]), unfitted, *scorers], "nested.joblib")
    Path("printed.json").write_text(json.dumps({name: predict(fitted) for name, fitted in estimators.items()}))


def record_release(commit):
    from tests.compatibility.make_fixtures import FIXTURES, Version, write_archive

    with tempfile.TemporaryDirectory() as temporary:
        release = Version(commit, Path(temporary).resolve())
        folder = release.folder / "estimators"
        folder.mkdir()
        release.python(folder, __file__)
        write_archive(release, folder, FIXTURES / commit / "estimators.zip")


if __name__ == "__main__":
    if len(sys.argv) > 1:
        record_release(sys.argv[1])
    else:
        write_pickles()
