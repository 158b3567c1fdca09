"""The audit plays against the sum that a parent reads: it must see noise that is missing there."""

import numpy as np
import pytest

from fedbucket.client.privacy.accounting import epsilon
from fedbucket.client.privacy.audit import AuditResult
from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.protocol.masking import numbers
from fedbucket.protocol.settings.secure_aggregation import honest_noises
from fedbucket.studies.audit.masked import audit_sum
from tests.support.federations.masked import masked_settings
from tests.support.settings import PRIVATE

EXAMPLE = PRIVATE | {"unit": "example", "epsilon": 4.0}


def audited(skipping: bool = False, **sections: object) -> tuple[AuditResult, float]:
    """Return what the audit finds of a single round in which ε = 4 is spent, and what is claimed."""
    mechanism = mechanism_of(masked_settings(rounds=1, privacy=EXAMPLE, **sections), "alder")
    assert mechanism is not None
    draws = np.random.default_rng(1)
    calls = iter(range(100))

    def normals(count: int) -> np.ndarray:
        if skipping and next(calls) % 3 == 1:
            return np.zeros(count)
        return draws.standard_normal(count)

    return audit_sum(mechanism, "alder", 40_000, 0.99, normals), epsilon([mechanism.event], EXAMPLE["delta"])


def test_the_sum_of_shared_noises_keeps_the_claim_and_nearly_spends_it() -> None:
    found, claimed = audited()
    assert 0.9 * claimed < found.epsilon <= claimed


def test_the_sum_is_audited_before_a_server_optimizer_changes_it() -> None:
    assert audited(strategy={"name": "fedadam", "learning_rate": 0.015, "tau": 1e-6}) == audited()


def test_noise_that_forgets_the_colluding_client_is_refuted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(numbers, "honest_noises", lambda *of: honest_noises(*of) + 1)
    found, claimed = audited()
    assert found.epsilon > claimed


def test_a_client_that_adds_no_noise_is_seen() -> None:
    found, claimed = audited(skipping=True)
    assert found.epsilon > claimed
