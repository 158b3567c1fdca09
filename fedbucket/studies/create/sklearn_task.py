"""Logistic regression with scikit-learn, as a NumPy task. It needs no PyTorch and imports nothing from fedbucket.

Any model works if its weights are arrays that can be averaged. Differential privacy needs privacy.unit = "client".
"""

from typing import Any
from zlib import crc32

import numpy as np
from sklearn.linear_model import SGDClassifier
from sklearn.metrics import accuracy_score, log_loss

FEATURES = 8
CLASSES = np.array([0, 1])
VALIDATION = 5  # one row in 5 is held out

Weights = dict[str, np.ndarray]


def initial_weights() -> Weights:
    outputs = 1 if len(CLASSES) == 2 else len(CLASSES)
    return {"coef": np.zeros((outputs, FEATURES)), "intercept": np.zeros(outputs)}


def load_model(weights: Weights) -> SGDClassifier:
    """Return an estimator with these weights. `fedbucket.load` returns it too."""
    model = SGDClassifier(loss="log_loss", learning_rate="constant", eta0=0.01)
    model.coef_ = weights["coef"]
    model.intercept_ = weights["intercept"]
    model.classes_ = CLASSES
    return model


def train(weights: Weights, source: str, config: dict[str, Any]) -> Weights:
    """Return the weights after one round. `config` has the settings of [train], "round" and "seed"."""
    inputs, labels = read_split(source, "train")
    model = load_model(weights).set_params(eta0=config["learning_rate"], random_state=config["seed"])
    for _ in range(config["local_epochs"]):
        model.partial_fit(inputs, labels, classes=CLASSES)
    return {"coef": model.coef_, "intercept": model.intercept_}


def evaluate(weights: Weights, source: str, split: str) -> tuple[dict[str, float], int] | None:
    """Return the metrics and the number of rows of "validation" or "test"."""
    inputs, labels = read_split(source, split)
    if not len(labels):
        return None
    model = load_model(weights)
    accuracy = accuracy_score(labels, model.predict(inputs))
    loss = log_loss(labels, model.predict_proba(inputs), labels=CLASSES)
    return {"accuracy": accuracy, "log_loss": loss}, len(labels)


def read_split(source: str, split: str) -> tuple[np.ndarray, np.ndarray]:
    """Read a client's `data` setting: here a CSV with the class last."""
    rows = np.loadtxt(source, delimiter=",", skiprows=1, ndmin=2)
    held_out = np.array([crc32(row.tobytes()) % VALIDATION == 0 for row in rows])
    rows = {"train": rows[~held_out], "validation": rows[held_out], "test": rows}[split]
    return rows[:, :FEATURES], rows[:, FEATURES].astype(int)
