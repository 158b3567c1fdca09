"""The assignment of rows to slots is secret, and reveals nothing about which rows are present.

A slot is a position in a padded batch. Slots come in multiples of 16, the rows that vectorised kernels process at once.

An array `slots` holds each slot's row number, or PADDING_SLOT. An *overflow* is a sample with more rows than slots. The
privacy accounting allows for it with the probability OVERFLOW.
"""

import itertools
from collections import Counter

import numpy as np
import pytest
import torch
from scipy.stats import binom, chisquare

from fedbucket.client.privacy.noise import system_uniforms
from fedbucket.client.privacy.secret_slots import PADDING_SLOT, count_slots, random_slots
from fedbucket.networks.pytorch.per_example.failing_slots import run_without_failures
from fedbucket.networks.pytorch.per_example.slots import fill_slots, micro_batches
from fedbucket.protocol.privacy.sampled_loss import OVERFLOW


def test_each_row_has_one_slot_and_the_rest_is_padding():
    slots = random_slots(rows=135, slots=144, uniforms=system_uniforms)
    assert sorted(slots[slots != PADDING_SLOT]) == list(range(135))
    assert len(slots) == 144


def test_all_assignments_are_equally_likely(generator):
    draws = (random_slots(rows=2, slots=4, uniforms=generator.random) for _ in range(12_000))
    frequencies = Counter(map(tuple, draws))
    possible_assignments = list(itertools.permutations(range(4), 2))
    assert len(frequencies) == len(possible_assignments)
    assert chisquare(list(frequencies.values())).pvalue > 1e-3


def test_overflow_leaves_all_slots_empty(generator):
    assert (random_slots(rows=17, slots=16, uniforms=generator.random) == PADDING_SLOT).all()


@pytest.mark.parametrize("declared", [1, 16, 135, 1000, 100_000])
@pytest.mark.parametrize("rate", [1e-3, 0.1, 0.5, 0.999])
def test_overflow_probability_is_within_the_accounted_bound(declared, rate):
    slot_count = count_slots(declared, rate)
    assert slot_count % 16 == 0
    assert binom.sf(slot_count, declared, rate) <= OVERFLOW
    if slot_count > 16:
        # The next smaller multiple of 16 must be too few.
        assert binom.sf(slot_count - 16, declared, rate) > OVERFLOW, "no more than needed"


def test_full_batch_has_a_slot_for_every_row():
    assert [count_slots(declared) for declared in (1, 16, 17, 135)] == [16, 16, 32, 144]


def test_rows_are_copied_into_aligned_memory():
    unaligned = torch.from_numpy(np.arange(31, dtype=np.float32)[1:].reshape(10, 3))
    assert unaligned.data_ptr() % 16 != 0
    batch = fill_slots(unaligned, np.array([3, PADDING_SLOT, 9]))
    assert batch.data_ptr() % 64 == 0
    assert batch.tolist() == [[10, 11, 12], [0, 0, 0], [28, 29, 30]]


def micro_batch_sizes(slot_count, limit):
    return [part.stop - part.start for part in micro_batches(slot_count, limit)]


def test_the_last_micro_batch_is_a_multiple_of_16_too():
    assert micro_batch_sizes(176, limit=64) == [64, 64, 48]
    assert micro_batch_sizes(176, limit=100) == [96, 80]


def test_a_micro_batch_below_16_has_a_single_slot():
    assert micro_batch_sizes(176, limit=1) == [1] * 176


@pytest.mark.parametrize("failing_rows", [*itertools.combinations(range(5), 1), (0, 4), (1, 2, 3), range(5)], ids=str)
def test_failing_rows_become_padding_wherever_they_are(failing_rows):
    def run_pass(selected):
        if np.isin(selected, failing_rows).any():
            raise IndexError("a label beyond the classes")
        return selected.tolist()

    slots = np.array([3, 0, PADDING_SLOT, 4, 1, PADDING_SLOT, 2])
    expected = [PADDING_SLOT if row in failing_rows else row for row in slots]
    result, remaining = run_without_failures(run_pass, slots, torch.device("cpu"))
    assert result == expected
    assert remaining.tolist() == expected
