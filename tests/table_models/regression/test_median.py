"""A curve that ends above one half implies no median."""

from types import SimpleNamespace

import numpy as np
import pytest

from fedbucket.protocol.settings.tables.regression import Survival
from fedbucket.table_models.regression.coefficients import CurvePoint
from fedbucket.table_models.regression.life_table import LifeTable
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
    curves = Curves(survival, SimpleNamespace(curves=points, curve_rows={}), NAMES)
    assert curves.table(()).rows[-1].cells[0] == cell
    assert any("the curve ends at 12 months" in notice.sentence for notice in curves.list_notices()) == is_cut_short
    assert curves.median_data.rows[0][-1] == max(survival_by_time)


@pytest.mark.parametrize("grid", [(12, 60, 120), (12, 60), (60,)])
@pytest.mark.parametrize(("follow_up", "deaths", "is_known"), [(58, 494, False), (60, 505, True), (58, 700, True)])
def test_no_median_lies_beyond_follow_up(grid, follow_up, deaths, is_known):
    survival = Survival(time="months", event="yes", grid=grid)
    life_table = LifeTable(SimpleNamespace(survival=survival, target="died", classes=("no", "yes")))
    died = np.arange(1000) < deaths
    months = np.where(died, np.arange(1000) * follow_up / deaths, follow_up)
    rows = type("Rows", (list,), {"values": {"months": months, "died": died}, "weights": np.ones(1000)})(months)
    state = {"curves.counts": life_table.sum_rows(rows), "curves.noise_sd": np.zeros(1)}
    points = [CurvePoint(group="", **point._asdict()) for point in life_table.curves(state)[""]]
    curves = Curves(survival, SimpleNamespace(curves=points, curve_rows=life_table.count_groups(state)), NAMES)
    median = curves.median_data.rows[0][1]
    if is_known and points[-1].time == 60:
        assert median <= follow_up
    else:
        assert median is None
        assert curves.table(()).rows[-1].cells[0].startswith("not known")
        assert any("The median is not known" in notice.sentence for notice in curves.list_notices())


@pytest.mark.parametrize("follow_up", [70, 200])
def test_the_headline_names_an_extrapolation(follow_up):
    survival = Survival(time="months", event="yes", grid=(24, 48, 120), horizon=120)
    life_table = LifeTable(SimpleNamespace(survival=survival, target="died", classes=("no", "yes")))
    times = np.arange(1000) / 4
    values = {"months": np.minimum(times, follow_up), "died": times < follow_up}
    rows = type("Rows", (list,), {"values": values, "weights": np.ones(1000)})(times)
    state = {"curves.counts": life_table.sum_rows(rows), "curves.noise_sd": np.zeros(1)}
    points = [CurvePoint(group="", **point._asdict()) for point in life_table.curves(state)[""]]
    estimates = SimpleNamespace(curves=points, doubtful_ends=life_table.find_doubtful_ends(state))
    headline = str(Curves(survival, estimates, NAMES)._state_survival())
    assert headline.startswith("At 120 months")
    assert ("extrapolation" in headline) == (follow_up < 120)


def test_a_median_in_the_grids_last_step_asks_for_a_longer_grid():
    point = CurvePoint(group="", time=60, survival=0.48, low=0.4, high=0.55, at_risk=600)
    estimates = SimpleNamespace(curves=[point], curve_rows={"": 1000})
    (notice,) = Curves(Survival(time="months", event="yes", grid=(60,)), estimates, NAMES).list_notices()
    assert "a longer or finer grid" in notice.sentence
