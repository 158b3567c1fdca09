"""The forecast of a study's duration counts on quick steps only if every party can take them."""

import pytest

from fedbucket.protocol.consortium.heartbeats import Presence
from fedbucket.protocol.consortium.liveness import Liveness
from fedbucket.studies.propose.duration import describe_duration
from tests.support.settings import federation_settings

QUICK = Presence(0, "0.12.0", "event")
POLLING = Presence(0, "0.12.0", "process")


@pytest.mark.parametrize(("sites", "minutes"), [([QUICK] * 3, "ten"), ([QUICK] * 11, "25"), ([QUICK, POLLING], "25")])
def test_forecast_of_100_steps(sites, minutes):
    members = {f"site-{number}": site for number, site in enumerate(sites)}
    settings = federation_settings(list(members), rounds=100)
    assert minutes in describe_duration(settings, Liveness("0.12.0", QUICK, members)).split()
