"""The audit's lower bound on ε is close to a correct privacy claim, and exceeds a false claim.

An audit tries to tell releases with a planted record, the canary, from releases without it.
"""

import math
from collections import Counter

import numpy as np
import pytest

from fedbucket.client.privacy.accounting import GaussianRelease, epsilon
from fedbucket.client.privacy.audit import audit, audited_epsilon
from fedbucket.client.privacy.lattice import release
from fedbucket.client.privacy.ou import calibrate
from fedbucket.protocol.privacy.guarantee import gaussian_epsilon

DELTA = 1e-5
TRIALS = 1_000_000
CLIP = 1.0


def claimed_epsilon(multiplier, releases=1):
    return epsilon([GaussianRelease(multiplier)] * releases, DELTA)


def released(update, process, normals):
    """Return TRIALS releases of `update` by an Ornstein-Uhlenbeck `process`.

    The process shrinks its input by the factor `contraction`. `release` only adds noise, so the factor is applied here.
    """
    return process.contraction * release(np.full(TRIALS, update), process.debiased_sd, normals)


@pytest.mark.lengthy
@pytest.mark.parametrize("multiplier", [0.5, 1.0, 2.0, 4.0])
def test_an_honest_mechanism_is_audited_just_below_its_claim(normals, multiplier):
    process = calibrate(multiplier, sensitivity=2 * CLIP)
    report = audited_epsilon(released(CLIP, process, normals), released(-CLIP, process, normals), DELTA)
    assert 0.93 * claimed_epsilon(multiplier) < report.epsilon <= claimed_epsilon(multiplier)


def test_audit_detects_a_halved_sensitivity(normals):
    process = calibrate(2.0, sensitivity=CLIP)  # wrong: replacing a client can move the update by 2 · CLIP
    report = audited_epsilon(released(CLIP, process, normals), released(-CLIP, process, normals), DELTA)
    assert claimed_epsilon(2.0) == pytest.approx(1.99, abs=0.01)
    assert report.epsilon > 2 * claimed_epsilon(2.0)


def test_claim_from_the_stationary_noise_is_caught(normals):
    """The process reaches the standard deviation σ/√(2θ) only in the limit, so a release has less noise."""
    process = calibrate(1.0, sensitivity=2 * CLIP)
    stationary_multiplier = process.sigma / math.sqrt(2 * process.theta) / (2 * CLIP)
    report = audited_epsilon(released(CLIP, process, normals), released(-CLIP, process, normals), DELTA)
    assert report.epsilon > claimed_epsilon(stationary_multiplier)


def test_the_same_noise_on_two_updates_is_caught(generator):
    process = calibrate(4.0, sensitivity=2 * CLIP)

    def difference_of_two(update):
        seeds = generator.integers(2**63, size=2)
        first = release(np.zeros(20_000), process.debiased_sd, np.random.default_rng(seeds).standard_normal)
        second = release(np.full(20_000, update), process.debiased_sd, np.random.default_rng(seeds).standard_normal)
        return second - first

    report = audited_epsilon(difference_of_two(CLIP), difference_of_two(-CLIP), DELTA)
    assert claimed_epsilon(4.0, releases=2) == pytest.approx(1.36, abs=0.01)
    assert report.epsilon > 10 * claimed_epsilon(4.0, releases=2)


def test_correlated_noise_composed_as_independent_is_caught(generator):
    rounds = 100
    multiplier = 10.0
    rho = 0.9  # the correlation between the noise of consecutive rounds
    trials = 20_000
    signal = (-1.0) ** np.arange(rounds)  # the worst updates change sign every round
    # Each row is an AR(1) process whose standard deviation is `multiplier` in every round.
    noise = multiplier * generator.standard_normal((2 * trials, rounds))
    noise[:, 1:] *= math.sqrt(1 - rho**2)
    for r in range(1, rounds):
        noise[:, r] += rho * noise[:, r - 1]
    has_canary = np.arange(2 * trials)[:, None] < trials
    observed = noise + np.where(has_canary, signal, 0.0)

    def whitened(path):
        """Undo the correlation between consecutive rounds."""
        previous = path[..., :-1]
        current = path[..., 1:]
        innovations = (current - rho * previous) / math.sqrt(1 - rho**2)
        return np.concatenate([path[..., :1], innovations], axis=-1)

    scores = whitened(observed) @ whitened(signal)  # the log-likelihood ratio, up to constants
    report = audited_epsilon(scores[:trials], scores[trials:], DELTA)
    # The true μ is ‖whitened(signal)‖ / multiplier. The first entry of that vector has the square 1, and each later
    # entry has the square (1 + ρ)² / (1 − ρ²) = (1 + ρ) / (1 − ρ).
    later_squares = (rounds - 1) * (1 + rho) / (1 - rho)
    true_mu = math.sqrt(1 + later_squares) / multiplier
    truth = gaussian_epsilon(true_mu, DELTA)
    assert claimed_epsilon(multiplier, rounds) == pytest.approx(4.38, abs=0.01)
    assert truth == pytest.approx(27.2, abs=0.1)
    assert 2 * claimed_epsilon(multiplier, rounds) < report.epsilon <= truth


@pytest.mark.lengthy
def test_false_alarms_stay_within_the_confidence_level():
    """At 80 % confidence, at most 20 % of the audits of a correct mechanism may exceed its claim.

    The audit is conservative, so the actual share is lower.
    """
    generator = np.random.default_rng(7)
    false_alarms = 0
    for _ in range(200):
        scores_in, scores_out = generator.standard_normal((2, 400))
        # The canary adds 1 to scores whose noise has the standard deviation 1, so the noise multiplier is 1.
        if audited_epsilon(scores_in + 1.0, scores_out, DELTA, confidence=0.8).epsilon > claimed_epsilon(1.0):
            false_alarms += 1
    assert false_alarms < 0.2 * 200


def test_threshold_is_chosen_on_separate_scores(generator):
    scores_in, scores_out = generator.standard_normal((2, 1000))
    report = audited_epsilon(scores_in, scores_out, DELTA)
    # The first half of the scores chooses the threshold, and the second half evaluates it.
    evaluation_in = scores_in[500:]
    evaluation_out = scores_out[500:]
    # The reported rates are confidence bounds, so they are worse than the observed rates.
    assert report.true_positive_rate < (evaluation_in > report.threshold).mean()
    assert report.false_positive_rate > (evaluation_out > report.threshold).mean()
    moved = np.concatenate([scores_in[:500], evaluation_in + 100])
    assert audited_epsilon(moved, scores_out, DELTA).threshold == report.threshold


def test_bounds_match_clopper_pearson():
    """For 0 of 10 and 10 of 10, at a joint confidence of 95 %, the bound is 1 − 0.025^(1/10) = 0.3085."""
    report = audited_epsilon(np.full(20, 1.0), np.zeros(20), DELTA)  # half of the scores only choose the threshold
    assert report.true_positive_rate == pytest.approx(0.6915, abs=1e-4)
    assert report.false_positive_rate == pytest.approx(0.3085, abs=1e-4)
    assert report.mu == pytest.approx(1.0003, abs=1e-3)  # Φ⁻¹(0.6915) − Φ⁻¹(0.3085)


def test_audit_runs_with_and_without_the_canary(generator):
    presence_flags = []

    def play(canary_present):
        presence_flags.append(canary_present)
        mean = 3.0 if canary_present else 0.0
        return mean + generator.standard_normal()

    report = audit(play, trials=2000, delta=DELTA)
    assert Counter(presence_flags) == {True: 2000, False: 2000}
    assert 2 < report.mu <= 3


def test_constant_scores_give_zero_epsilon(generator):
    report = audited_epsilon(np.zeros(1000), np.zeros(1000), DELTA)
    assert report.epsilon == 0.0
    assert report.mu == 0.0


@pytest.mark.parametrize("scores", [np.zeros(3), np.zeros((4, 2)), np.array([0.0, 1.0, np.nan, 2.0])])
def test_invalid_scores_are_refused(scores):
    with pytest.raises(ValueError, match="scores_out: expected at least 4"):
        audited_epsilon(np.zeros(4), scores, DELTA)


def test_error_names_the_invalid_argument():
    with pytest.raises(ValueError, match="delta"):
        audited_epsilon(np.zeros(4), np.zeros(4), 0.0)
    with pytest.raises(ValueError, match="confidence"):
        audited_epsilon(np.zeros(4), np.zeros(4), DELTA, confidence=1.0)
    with pytest.raises(ValueError, match="trials"):
        audit(lambda canary_present: 0.0, trials=0, delta=DELTA)


def test_the_threshold_lies_midway_between_separate_scores():
    absent = np.linspace(0, 1, 40)  # the first 20 scores choose the threshold, and the higher 20 evaluate it
    present = absent + 10
    report = audited_epsilon(present, absent, DELTA)
    highest_absent = absent[:20].max()
    lowest_present = present[:20].min()
    assert report.threshold == pytest.approx((highest_absent + lowest_present) / 2)
    assert report.false_positive_rate == pytest.approx(1 - 0.025 ** (1 / 20))  # the bound for no error in 20


@pytest.mark.parametrize(("hits", "false_alarms"), [(0.6, 0.01), (0.99, 0.4)], ids=["present", "absent"])
def test_the_general_bound_is_the_better_guess_of_the_definition(hits, false_alarms):
    def make_scores(rate):
        return np.tile((np.arange(100) < 100 * rate) * 1.0, 2000)

    result = audited_epsilon(make_scores(hits), make_scores(false_alarms), delta=0.1, gaussian=False)
    assert math.log(0.5 / 0.01) - 0.1 < result.epsilon < math.log(0.5 / 0.01)
