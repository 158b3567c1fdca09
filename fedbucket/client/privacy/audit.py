"""Empirical privacy audit: a lower bound on a mechanism's ε, from a membership inference game.

The mechanism runs on two neighbouring data sets, with and without a *canary*: a record that is easy to detect.

Each run gives a score that is higher if the canary is more likely present, and a threshold turns the score into a
guess, with a true positive rate (TPR) and a false positive rate (FPR). The privacy guarantee limits how well the two
cases can be distinguished, so the attack's success gives a lower bound on the privacy loss (Nasr et al., "Tight
Auditing of Differentially Private Machine Learning", USENIX Security 2023):

    μ ≥ Φ⁻¹(TPR) − Φ⁻¹(FPR)        with Clopper-Pearson bounds in place of the rates

This bounds the μ of Gaussian DP, which is the guarantee of releases with Gaussian noise. An audit can refute a
guarantee, but never prove one.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray
from scipy.stats import beta, norm

from fedbucket.protocol.privacy.checks import require_inside_unit_interval, require_positive_integer
from fedbucket.protocol.privacy.guarantee import gaussian_epsilon

# The error probability of the bounds that choose the threshold. It is far smaller than in the final test, so that one
# lucky score cannot decide the choice.
_TUNING_TAIL = 1e-8
_NUM_THRESHOLDS = 1001  # candidates, at evenly spaced quantiles of the scores


@dataclass(frozen=True)
class AuditResult:
    """The result of an audit.

    Attributes:
        epsilon: the lower bound on ε at the requested δ; 0 if the attack had no success.
        mu: the lower bound on μ of Gaussian DP.
        true_positive_rate: the lower confidence bound on this rate.
        false_positive_rate: the upper confidence bound on this rate.
        threshold: scores above it counted as "canary present".
        confidence: the probability that both bounds hold together.
    """

    epsilon: float
    mu: float
    true_positive_rate: float
    false_positive_rate: float
    threshold: float
    confidence: float


def audit(
    release: Callable[[bool], float], trials: int, delta: float, confidence: float = 0.95, gaussian: bool = True
) -> AuditResult:
    """Run `release(canary_present)` `trials` times with and without the canary, and return `audited_epsilon`."""
    trials = require_positive_integer("trials", trials)

    def run_trials(*, canary_present: bool) -> NDArray[np.float64]:
        return np.array([release(canary_present) for _ in range(trials)])

    scores_in = run_trials(canary_present=True)
    scores_out = run_trials(canary_present=False)
    return audited_epsilon(scores_in, scores_out, delta, confidence, gaussian=gaussian)


def audited_epsilon(
    scores_in: NDArray[np.float64],
    scores_out: NDArray[np.float64],
    delta: float,
    confidence: float = 0.95,
    gaussian: bool = True,
) -> AuditResult:
    """Return a lower bound on the ε of a mechanism whose runs gave these scores.

    The threshold is chosen on the first half of each set of scores and evaluated on the second half, so that the choice
    does not bias the bound.

    Args:
        scores_in: one score for each run with the canary, shape (m,); at least 4, independent.
        scores_out: one score for each run without the canary, shape (k,); at least 4, independent.
        delta: δ in (0, 1).
        confidence: the confidence level of the bound. The error probability is split equally between the two rates.
        gaussian: whether the mechanism claims Gaussian DP. Otherwise the bound follows directly from the definition of
            (ε, δ)-DP, and is lower.

    Raises:
        ValueError: there are too few scores, a score is NaN, or a number is out of range.
    """
    tail = (1 - require_inside_unit_interval("confidence", confidence)) / 2  # the error probability of each bound
    require_inside_unit_interval("delta", delta)
    tuning_in, test_in = _split_in_half("scores_in", scores_in)
    tuning_out, test_out = _split_in_half("scores_out", scores_out)
    threshold = _best_threshold(tuning_in, tuning_out)

    above_in = (test_in > threshold).sum()
    above_out = (test_out > threshold).sum()
    true_positive = float(_lower_bound(above_in, len(test_in), tail))
    false_positive = float(_upper_bound(above_out, len(test_out), tail))

    mu = max(0.0, float(norm.ppf(true_positive) - norm.ppf(false_positive)))
    if gaussian:
        epsilon = gaussian_epsilon(mu, delta) if mu > 0 else 0.0
    else:
        # (ε, δ)-DP limits both guesses: TPR ≤ e^ε·FPR + δ for "present", and 1 − FPR ≤ e^ε·(1 − TPR) + δ for "absent".
        epsilon = max(
            _epsilon_from_rates(true_positive, false_positive, delta),
            _epsilon_from_rates(1 - false_positive, 1 - true_positive, delta),
        )
    return AuditResult(epsilon, mu, true_positive, false_positive, threshold, confidence)


def _epsilon_from_rates(hit_rate: float, false_alarm_rate: float, delta: float) -> float:
    """Return the least ε ≥ 0 at which `hit_rate` ≤ e^ε·`false_alarm_rate` + δ."""
    if hit_rate > delta:
        return max(0.0, math.log((hit_rate - delta) / false_alarm_rate))
    return 0.0


def _split_in_half(name: str, scores: NDArray[np.float64]) -> list[NDArray[np.float64]]:
    has_valid_shape = scores.ndim == 1 and len(scores) >= 4
    if not has_valid_shape or np.isnan(scores).any():
        raise ValueError(f"{name}: expected at least 4 scores in one dimension, none of them NaN")
    return np.array_split(scores, 2)


def _best_threshold(scores_in: NDArray[np.float64], scores_out: NDArray[np.float64]) -> float:
    """Return the threshold that gives the highest lower bound on μ for these scores."""
    scores = np.concatenate([scores_in, scores_out])
    candidates = np.quantile(scores, np.linspace(0, 1, _NUM_THRESHOLDS), method="lower")
    above_in = len(scores_in) - np.searchsorted(np.sort(scores_in), candidates, side="right")
    above_out = len(scores_out) - np.searchsorted(np.sort(scores_out), candidates, side="right")
    true_positive = _lower_bound(above_in, len(scores_in), _TUNING_TAIL)
    false_positive = _upper_bound(above_out, len(scores_out), _TUNING_TAIL)
    mus = norm.ppf(true_positive) - norm.ppf(false_positive)
    best = float(candidates[np.argmax(mus)])

    next_score = float(scores[scores > best].min(initial=math.inf))
    # Use the middle of the gap to the next score, because new scores would often cross a threshold at its edge. Keep
    # `best` if there is no higher score, or if the middle rounds up to the next score.
    middle = (best + next_score) / 2
    return middle if middle < next_score else best


def _lower_bound(successes: NDArray[np.int64] | np.int64, trials: int, tail: float) -> NDArray[np.float64]:
    """Return the rate at which `successes` or more occur with the probability `tail` (Clopper and Pearson, 1934)."""
    # Without successes, the beta distribution is undefined, and the bound is 0.
    bound = beta.ppf(tail, np.maximum(successes, 1), trials - successes + 1)
    return np.where(successes > 0, bound, 0.0)


def _upper_bound(successes: NDArray[np.int64] | np.int64, trials: int, tail: float) -> NDArray[np.float64]:
    failures = trials - successes
    return np.asarray(1 - _lower_bound(failures, trials, tail))
