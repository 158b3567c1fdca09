"""Rows in slots: who sits where says nothing of who is there, and is a secret."""

import itertools
from collections import Counter

import numpy as np
import pytest
import torch
from scipy.stats import binom, chisquare

from fedbucket.client.privacy.accounting import OVERFLOW
from fedbucket.client.privacy.noise import system_uniforms
from fedbucket.learners.neural.per_example.slots import HOLE, enough_slots, fill_slots, micro_batches, random_slots


def test_every_row_has_a_slot_of_its_own_and_the_others_are_holes():
    slots = random_slots(135, 144, system_uniforms)
    assert sorted(slots[slots != HOLE]) == list(range(135))
    assert len(slots) == 144


def test_all_assignments_are_equally_likely(generator):
    seen = Counter(tuple(random_slots(2, 4, generator.random)) for _ in range(12_000))
    assert len(seen) == len(list(itertools.permutations(range(4), 2)))
    assert chisquare(list(seen.values())).pvalue > 1e-3


def test_more_rows_than_slots_have_none(generator):
    assert (random_slots(17, 16, generator.random) == HOLE).all()


@pytest.mark.parametrize("declared", [1, 16, 135, 1000, 100_000])
@pytest.mark.parametrize("rate", [1e-3, 0.1, 0.5, 0.999])
def test_a_sample_finds_no_slot_so_rarely_as_the_account_has_it(declared, rate):
    slots = enough_slots(declared, rate)
    assert slots % 16 == 0
    assert binom.sf(slots, declared, rate) <= OVERFLOW
    assert slots <= 16 or binom.sf(slots - 17, declared, rate) > OVERFLOW, "no more than needed"


def test_everybody_always_has_a_slot():
    assert [enough_slots(declared) for declared in (1, 16, 17, 135)] == [16, 16, 32, 144]


def test_rows_are_copied_into_memory_that_begins_where_torch_lets_it_begin():
    apart = torch.from_numpy(np.arange(31, dtype=np.float32)[1:].reshape(10, 3))
    assert apart.data_ptr() % 16
    batch = fill_slots(apart, np.array([3, HOLE, 9]))
    assert batch.data_ptr() % 64 == 0
    assert batch.tolist() == [[10, 11, 12], [0, 0, 0], [28, 29, 30]]


def test_the_last_micro_batch_is_a_multiple_of_16_too():
    sizes = [[part.stop - part.start for part in micro_batches(176, size)] for size in (64, 100, 1)]
    assert sizes == [[64, 64, 48], [96, 80], [1] * 176]
