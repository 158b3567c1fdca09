"""A proposed grid ends at a round time within the follow-up."""

import numpy as np
import pandas as pd
import pytest
from hypothesis import given
from hypothesis import strategies as st

import fedbucket
from fedbucket.table_models.regression.planning.time_grid import build_coarse_grid, divide_grid, round_down_time

pytestmark = pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")


def simulate(longest, time="days", rows=600):
    """Return a cohort whose survivors are all censored at `longest`."""
    random = np.random.default_rng(0)
    death = np.ceil(random.exponential(2 * longest, rows))
    return pd.DataFrame({time: np.minimum(death, longest), "died": (death <= longest).astype(int)})


def propose_grid(frame, **options):
    study = fedbucket.new(frame, sites=2, time=frame.columns[0], event="died", inputs=[""], **options)
    return study.settings.table.survival.grid


@pytest.mark.parametrize(
    ("unit", "lengths"),
    [
        ("days", (7, 14, 28, 30, 60, 90, 180, 365, 730, 1095, 1096, 1825, 1826, 3650, 3652)),
        ("weeks", (12, 24, 26, 52, 104)),
        ("months", (3, 6, 12, 18, 24, 36, 48, 60, 120)),
        ("years", (0.5, 1, 2, 3, 5, 10, 15)),
        (None, (18, 28, 36, 365, 1826)),
    ],
)
def test_usual_lengths_are_round(unit, lengths):
    assert tuple(round_down_time(length, unit) for length in lengths) == lengths


@given(st.floats(1e-6, 1e9), st.sampled_from([None, "hours", "days", "months"]), st.integers(1, 50))
def test_grids_increase_up_to_a_slightly_earlier_time(time, unit, steps):
    end = round_down_time(time, unit)
    assert 0.74 * time < end <= time
    for grid in (build_coarse_grid(end), divide_grid([end], unit, steps)):
        assert grid[-1] == end
        assert min(np.diff([0, *grid])) > 0


@pytest.mark.lengthy
@pytest.mark.parametrize("options", [{}, {"privacy": False}, {"steps": 3}], ids=["private", "exact", "steps"])
@pytest.mark.parametrize(
    ("time", "longest", "end"), [("days", 365, 365), ("time", 180, 180), ("months", 18, 18), ("days", 389, 365)]
)
def test_grid_ends_within_the_follow_up(time, longest, end, options):
    assert propose_grid(simulate(longest, time), **options)[-1] == end


@pytest.mark.lengthy
@pytest.mark.parametrize("privacy", [True, False])
def test_one_long_follow_up_does_not_move_the_grid(privacy):
    frame = simulate(365)
    frame.loc[0, "days"] = 523
    assert propose_grid(frame, privacy=privacy)[-1] == 365


@pytest.mark.lengthy
def test_excluded_rows_do_not_extend_the_grid():
    frame = pd.concat([simulate(90).assign(cohort="new"), simulate(730).assign(cohort="old")])
    assert propose_grid(frame, include=["cohort = new"])[-1] == 90


@pytest.mark.lengthy
def test_headline_gives_survival_at_one_year():
    frame = simulate(365, rows=4000)
    study = fedbucket.new(frame, sites=2, time="days", event="died", inputs=[""], privacy=False)
    summary = " ".join(study.run(baselines=False).result.answer.split())
    assert f"At 365 days, unadjusted event-free survival was {100 * (1 - frame.died.mean()):.0f} %" in summary
