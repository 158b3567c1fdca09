"""Shares are the values of the polynomial that the random bytes define."""

from random import Random

import pytest

from fedbucket.protocol.masking.shamir import PRIME, combine, split


def largest_coefficient(size):
    return (PRIME - 1).to_bytes(size)


@pytest.mark.parametrize("is_largest", [False, True])
@pytest.mark.parametrize(("threshold", "share_count"), [(1, 1), (1, 3), (2, 3), (18, 20), (150, 151)])
def test_shares_are_the_values_of_the_polynomial(threshold, share_count, is_largest):
    def make_source():
        return largest_coefficient if is_largest else Random(0).randbytes

    source = make_source()
    coefficients = [PRIME - 1] + [int.from_bytes(source(48)) for _ in range(threshold - 1)]
    points = range(1, share_count + 1)
    expected = [sum(factor * point**power for power, factor in enumerate(coefficients)) % PRIME for point in points]
    assert split(PRIME - 1, threshold, share_count, make_source()) == expected


@pytest.mark.parametrize("secret", [0, 2**248 - 1])
def test_threshold_of_shares_gives_the_secret(secret):
    shares = dict(enumerate(split(secret, 5, 9, Random(1).randbytes), start=1))
    assert combine({point: shares[point] for point in (2, 3, 5, 8, 9)}) == secret
