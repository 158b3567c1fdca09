"""The audit of a table model covers every kind of round, and detects too little noise and a broken sensitivity bound.

`audit.round` is the round's (number, kind), and `audit.kept` is true if the audit agrees with the claimed ε.
"""

import numpy as np
import pytest

from fedbucket.learners.sums.ranges import RangeFinder
from fedbucket.studies.audit.sum_rounds import audit_plan
from tests.support.data.tables import table_settings

pytestmark = pytest.mark.lengthy


def run_audit(generator, noise=1.0, **settings):
    def normals(count):
        return noise * generator.standard_normal(count)

    # Audit client "a" with 20,000 trials, at a confidence of 99.99 %.
    return audit_plan(table_settings(rounds=5, **settings), "a", 20_000, 0.9999, normals, generator.random)


@pytest.mark.parametrize("settings", [{}, {"masked": True, "quorum": 3}])
def test_every_round_passes_only_with_enough_noise(generator, settings):
    audits = run_audit(generator, **settings)
    assert {audit.round[1] for audit in audits} == {"ranges", "marginals", "fit", "evaluation"}
    assert all(audit.kept for audit in audits)
    # With 0.3 times the noise, every round must fail.
    assert not any(audit.kept for audit in run_audit(generator, 0.3, **settings))


def test_doubled_row_refutes_only_its_round(generator, monkeypatch):
    honest = RangeFinder.sum_rows
    monkeypatch.setattr(RangeFinder, "sum_rows", lambda *arguments: np.multiply(honest(*arguments), 2))
    assert [audit.round[1] for audit in run_audit(generator) if not audit.kept] == ["ranges"]
