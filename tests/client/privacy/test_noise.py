"""Noise from the operating system has the right distribution, is finite, and cannot be seeded."""

import inspect

import numpy as np
import pytest
from scipy.special import ndtr
from scipy.stats import kstest

from fedbucket.client.privacy import noise
from fedbucket.client.privacy.noise import system_normals, system_uniforms

# Extreme values of the random 64-bit integers (words) from which noise is made, in little-endian order.
BYTES = {
    "zeros": b"\x00" * 8,
    "ones": b"\xff" * 8,
    "largest positive word": b"\xff" * 7 + b"\x7f",
    "most negative word": b"\x00" * 7 + b"\x80",
}


def test_the_systems_normals_are_normal():
    assert kstest(system_normals(200_000), "norm").pvalue > 1e-7


def test_consecutive_normals_are_uncorrelated():
    draws = system_normals(200_001)
    for transform in (lambda x: x, np.abs):
        previous = transform(draws[:-1])
        following = transform(draws[1:])
        correlation = np.corrcoef(previous, following)[0, 1]
        assert abs(correlation) < 6 / np.sqrt(200_000)  # six standard errors


def test_the_systems_uniforms_are_uniform_below_one():
    draws = system_uniforms(200_000)
    assert draws.min() >= 0
    assert draws.max() < 1
    assert kstest(draws, "uniform").pvalue > 1e-7


@pytest.mark.parametrize("pattern", BYTES)
def test_no_pattern_of_bits_gives_an_infinity(monkeypatch, pattern):
    monkeypatch.setattr(noise.os, "urandom", lambda size: BYTES[pattern] * (size // 8))
    assert np.abs(system_normals(3)).max() < 12  # the largest possible magnitude is 11.9
    assert 0 <= system_uniforms(1)[0] < 1


def test_both_tails_reach_eight_standard_deviations(monkeypatch):
    def extremes(_):
        return BYTES["largest positive word"] + BYTES["most negative word"]

    monkeypatch.setattr(noise.os, "urandom", extremes)
    high, low = system_normals(2)
    assert high > 8
    assert low < -8


def test_every_lattice_point_in_the_tail_is_reachable(monkeypatch):
    """Far in the tail, the gaps between possible draws stay below 2⁻³⁰, the step to which noise is rounded.

    A draw in the tail uses two random words. The first is fixed here at 5.8 standard deviations, and the second varies.
    """
    # The upper 53 bits of a word are an integer j, whose draw has a tail probability of about ½ − j·2⁻⁵³.
    tail_probability = ndtr(-5.8)
    j = np.int64(2**52 - 2**53 * tail_probability)
    first_word = j << 11  # the lower 11 bits are unused
    second_words = np.random.default_rng(0).integers(-(2**63), 2**63 - 1, 100_000)
    batches = iter([np.full(len(second_words), first_word), second_words])
    monkeypatch.setattr(noise, "_random_words", lambda count: next(batches))
    draws = np.sort(system_normals(len(second_words)))
    assert abs(draws[0]) == pytest.approx(5.8, abs=1e-3)
    assert draws[-1] - draws[0] > 2.0**-30
    assert np.diff(draws).max() < 2.0**-30


def test_noise_source_takes_no_seed():
    np.random.seed(0)
    first = system_normals(4)
    np.random.seed(0)
    assert (system_normals(4) != first).all()
    assert list(inspect.signature(system_normals).parameters) == ["count"]
