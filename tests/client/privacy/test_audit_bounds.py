"""An audit's rates are SciPy's exact binomial bounds, and its ε follows from the definition of (ε, δ)-DP."""

import math

import numpy as np
import pytest
from scipy.stats import binomtest

from fedbucket.client.privacy.audit import audit, audited_epsilon


def make_scores(hits, high, low):
    return np.repeat([high, low], [hits, 50 - hits])


# Between two neighbouring floats, the threshold has to be the lower one.
@pytest.mark.parametrize(("low", "high"), [(0.0, 1.0), (1 + 2.0**-52, 1 + 2.0**-51)])
@pytest.mark.parametrize(("hits", "false_alarms"), [(0, 0), (1, 50), (30, 10), (50, 1)])
def test_bounds_are_those_of_clopper_and_pearson(hits, false_alarms, low, high):
    # The first half of the scores fixes the threshold, and the second half is counted.
    scores_in = np.concatenate([np.full(50, high), make_scores(hits, high, low)])
    scores_out = np.concatenate([np.full(50, low), make_scores(false_alarms, high, low)])
    result = audited_epsilon(scores_in, scores_out, delta=0.01, gaussian=False)

    hit_rate = binomtest(hits, 50).proportion_ci().low
    false_alarm_rate = binomtest(false_alarms, 50).proportion_ci().high
    assert result.true_positive_rate == pytest.approx(hit_rate)
    assert result.false_positive_rate == pytest.approx(false_alarm_rate)
    ratio = max(1, (hit_rate - 0.01) / false_alarm_rate, (1 - false_alarm_rate - 0.01) / (1 - hit_rate))
    assert result.epsilon == pytest.approx(math.log(ratio))


def test_bound_is_never_negative():
    scores_in = np.tile(make_scores(20, 1.0, 0.0), 2)
    assert audited_epsilon(scores_in, scores_in, delta=0.01, gaussian=False).epsilon == 0


def test_tied_scores_at_the_threshold_are_no_false_alarms():
    scores_in = np.tile(make_scores(40, 2.0, 1.0), 2)
    result = audited_epsilon(scores_in, np.zeros(100), delta=0.01)
    assert result.threshold == 0.5


@pytest.mark.parametrize("options", [{}, {"gaussian": False}])
def test_trials_are_judged_like_their_scores(options):
    assert audit(float, 100, 0.01, **options) == audited_epsilon(np.ones(100), np.zeros(100), 0.01, **options)
