"""The private fit of well-separated classes."""

import numpy as np
import pytest
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import log_loss

from fedbucket.table_models.additive import multiclass_newton
from fedbucket.table_models.additive.evaluation import list_warnings
from tests.support.data.tables import NUMERIC, columns_of, fit, table_of


def fit_clusters(classes, decay):
    """Return the private model's log loss, the log loss of a non-private multinomial regression, and the warnings.

    With `decay` = 1 the classes are equally frequent. A smaller value makes each class rarer than the previous class.
    """
    generator = np.random.default_rng(1)
    shares = decay ** np.arange(classes) + 0.05  # the constant leaves some rows for the last classes
    labels = generator.choice(classes, 6000, p=shares / shares.sum())
    centres = generator.uniform(-5, 5, (classes, 2))
    points = centres[labels] + generator.normal(0, 0.45, (6000, 2))
    rows = columns_of(length=points[:, 0], mass=points[:, 1], y=labels)
    table = table_of({"length": NUMERIC, "mass": NUMERIC}, classes)
    model, state = fit(table, rows, clients=1)
    regression = LogisticRegression(solver="newton-cholesky")
    regression.fit(points[:2000], labels[:2000])
    reference = regression.predict_proba(points)
    return (
        log_loss(labels, model.outputs(rows.values)),
        log_loss(labels, reference),
        " ".join(list_warnings(table, state)),
    )


@pytest.mark.parametrize("decay", [1.0, 0.75])
@pytest.mark.parametrize("classes", [3, 12, pytest.param(50, marks=pytest.mark.lengthy)])
def test_the_fit_converges(classes, decay):
    loss, reference, warnings = fit_clusters(classes, decay)
    assert loss < 1.2 * reference + 0.03
    assert warnings == ""


@pytest.mark.lengthy
def test_a_fit_that_ends_worse_warns(monkeypatch):
    # These values make the solver overshoot.
    monkeypatch.setattr(multiclass_newton, "_REMAINING_SLOPE_SHARE", np.inf)
    monkeypatch.setattr(multiclass_newton, "_MOMENTUM", 2.0)
    _, _, warnings = fit_clusters(16, 0.75)
    assert "ended worse" in warnings
