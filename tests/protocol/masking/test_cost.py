"""The forecast of secure aggregation agrees with the file format, and with docs/specification/benchmarks.md."""

import math

import pytest

from fedbucket.protocol.masking.cost import (
    count_share_bytes,
    estimate_request_bytes,
    estimate_seconds,
    warn_of_many_masked_sites,
)
from fedbucket.protocol.masking.numbers import masked_shapes
from fedbucket.wording import duration, size
from tests.support.federations.masked import masked_settings


@pytest.mark.parametrize("clients", [3, 20])
def test_share_bytes_are_those_of_an_update_without_words(clients):
    shapes = masked_shapes(clients, "U32", num_words=0)
    assert count_share_bytes(clients) == sum(math.prod(shape) for _, shape in shapes.values())


def test_forecast_is_near_the_measurement_with_100_sites():
    site_seconds, coordinator_seconds = estimate_seconds(100)
    assert site_seconds == pytest.approx(0.13, rel=0.1)
    assert coordinator_seconds == pytest.approx(1.4, rel=0.1)
    assert estimate_request_bytes(100) == pytest.approx(886_000, rel=0.01)


def test_warning_adds_up_all_sites_and_rounds():
    settings = masked_settings([f"site-{number}" for number in range(200)], quorum=200, rounds=10)
    (notice,) = warn_of_many_masked_sites(settings)
    round_bytes = 200 * (count_share_bytes(200) + estimate_request_bytes(200))
    assert f"{duration(127)} of CPU time and {size(round_bytes)} to each round" in str(notice)
    assert f"{size(10 * round_bytes)} to the whole study" in str(notice)
