"""The memory that secure aggregation takes does not grow with the model."""

import tracemalloc

import numpy as np
import pytest

from benchmarks.secure.masked_memory import measure
from fedbucket.client.masking.party import Party
from fedbucket.client.masking.upload import masked_file
from fedbucket.client.privacy.noise import system_bytes
from fedbucket.protocol.masking.binding import Binding
from fedbucket.protocol.weights import layout
from tests.support.federations.masked import FIVE, key_of, masked_settings

PARENT = 100  # MiB, of which Python, NumPy and cryptography take 55


@pytest.mark.slow
def test_the_parent_asks_and_unmasks_in_memory_that_the_model_does_not_grow() -> None:
    found = measure(clients=20, absent=1, megabytes=20)
    assert {step for step, figures in found.items() if figures["peak_mib"] > PARENT} == set()


def test_a_client_masks_in_no_more_memory_than_the_words_and_the_file_take() -> None:
    """Four masks and the numbers on the way would be six arrays as large as the model."""
    elements = 2**20
    model = layout.dump({"layer": np.zeros(elements, np.float32)}, {})
    difference = {"layer": np.ones(elements)}
    party = Party(masked_settings(), FIVE[0], key_of(FIVE[0]), Binding("0" * 64, 0, "0" * 64))
    tracemalloc.start()
    try:
        upload = masked_file(party, system_bytes, difference, model, {})
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 2.5 * len(upload)
