"""The audit of a table model covers every kind of round, and sees too little noise and a broken bound."""

import numpy as np
import pytest

from fedbucket.learners.sums.ranges import RangeFinder
from fedbucket.studies.audit.sum_rounds import audit_plan
from tests.support.data.tables import table_settings

pytestmark = pytest.mark.lengthy


def audited(generator, noise=1.0, **settings):
    normals = lambda count: noise * generator.standard_normal(count)  # noqa: E731
    return audit_plan(table_settings(rounds=5, **settings), "a", 20_000, 0.9999, normals, generator.random)


@pytest.mark.parametrize("settings", [{}, {"masked": True, "quorum": 3}])
def test_the_claim_of_every_kind_of_round_stands_and_falls_with_too_little_noise(generator, settings):
    rounds = audited(generator, **settings)
    assert {each.round[1] for each in rounds} == {"ranges", "marginals", "fit", "evaluation"}
    assert all(each.kept for each in rounds)
    assert not any(each.kept for each in audited(generator, 0.3, **settings))


def test_a_row_that_counts_twice_refutes_the_claim_of_its_round_alone(generator, monkeypatch):
    honest = RangeFinder.sum_rows
    monkeypatch.setattr(RangeFinder, "sum_rows", lambda *given: np.multiply(honest(*given), 2))
    assert [each.round[1] for each in audited(generator) if not each.kept] == ["ranges"]
