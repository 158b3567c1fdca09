"""A client refuses to mask a value with which the sum over all clients could overflow."""

import os

import numpy as np
import pytest

from fedbucket.client.masking.party import Party
from fedbucket.client.masking.upload import masked_file
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.masking.binding import Binding
from fedbucket.protocol.masking.numbers import fixed_point_of
from fedbucket.protocol.weights import layout
from tests.support.federations.masked import FIVE_CLIENTS, key_of, masked_settings

MODEL = layout.dump({"weight": np.zeros(2, np.float32)}, {"federation": "orchard", "round": "0"})
UNIFORM = {"name": "fedavg", "weights": "uniform"}


@pytest.mark.parametrize("sign", [1, -1])
@pytest.mark.parametrize("clients", [3, 5])
def test_all_clients_together_can_fill_only_half_the_range_of_int64(clients: int, sign: int) -> None:
    settings = masked_settings(FIVE_CLIENTS[:clients], quorum=clients, strategy=UNIFORM)
    party = Party(settings, "alder", key_of("alder"), Binding(settings.sha256, 0, sha256(MODEL)))
    largest_sum = np.iinfo(np.int64).max / 2 * fixed_point_of(settings).step
    difference = np.array([0, sign * largest_sum / clients])

    upload = masked_file(party, os.urandom, {"weight": 0.999 * difference}, MODEL, {})
    assert layout.load(upload)["masked"].shape == (2,)
    with pytest.raises(TaskError, match=r"'weight'.*too large"):
        masked_file(party, os.urandom, {"weight": 1.001 * difference}, MODEL, {})
