"""A curve that ends above one half implies no median."""

from types import SimpleNamespace

import pytest

from fedbucket.protocol.settings.tables.regression import Survival
from fedbucket.table_models.regression.coefficients import CurvePoint
from fedbucket.table_models.regression.output.curve_exhibits import Curves

NAMES = SimpleNamespace(nouns="rows", unit=lambda _: "months", settings=SimpleNamespace(uses_dp=False))


@pytest.mark.parametrize(
    ("survival_by_time", "cell", "is_cut_short"),
    [
        ({12: 0.8}, "not known: curve ends at 12", True),
        ({12: 0.9, 60: 0.8, 120: 0.7}, "not known: curve ends at 120", False),
        ({12: 0.8, 60: 0.48}, "57 (12 to over 60)", False),
    ],
)
def test_the_end_of_a_curve_is_named(survival_by_time, cell, is_cut_short):
    points = [
        CurvePoint(group="", time=time, survival=share, low=share - 0.05, high=share + 0.05, at_risk=100)
        for time, share in survival_by_time.items()
    ]
    survival = Survival(time="months", event="yes", grid=(12, 60, 120))
    curves = Curves(survival, SimpleNamespace(curves=points), NAMES)
    assert curves.table(()).rows[-1].cells[0] == cell
    assert any("the curve ends at 12 months" in notice.sentence for notice in curves.list_notices()) == is_cut_short
    assert curves.median_data.rows[0][-1] == max(survival_by_time)
