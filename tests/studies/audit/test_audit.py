"""`fedbucket privacy audit` trains for real: it must see a row that moves an update by more than is claimed."""

import numpy as np
import pytest

from fedbucket.client.privacy import secret_slots
from fedbucket.learners.neural.per_example.general_path import GeneralPath
from fedbucket.learners.neural.privacy import private_steps
from fedbucket.protocol.settings import FederationSettings
from fedbucket.studies.audit import one_round as played
from fedbucket.studies.audit.one_round import Audited, audit_round
from tests.support.federations.private import MECHANISMS
from tests.support.neural.clipped import in_order
from tests.support.neural.uneven import uneven_rounding
from tests.support.settings import federation_settings


def one_round(**privacy: object) -> FederationSettings:
    mechanism = MECHANISMS["example"] | {"epsilon": 4.0} | privacy
    return federation_settings(("alder",), rounds=1, quorum=1, privacy=mechanism)


def audited(settings: FederationSettings) -> Audited:
    sources = np.random.default_rng(1)
    with uneven_rounding():
        return audit_round(settings, "alder", 100, 0.95, sources.standard_normal, sources.random)


@pytest.fixture(autouse=True)
def few_probes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(played, "_PROBES", 12)
    monkeypatch.setattr(played, "_TRAININGS", 40)


@pytest.mark.lengthy
def test_with_slots_off_the_audit_refutes_the_claim(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(played, "_GENERAL_ROWS", 2)  # the other game must refute it
    monkeypatch.setattr(secret_slots, "random_slots", lambda rows, total, uniforms: in_order(rows, total))
    found = audited(one_round())
    assert found.found is not None
    assert found.found.epsilon <= found.claimed, "canaries take the sensitivity for granted"
    assert found.trained is not None
    assert found.trained.epsilon > found.claimed
    assert not found.kept


@pytest.mark.lengthy
def test_with_slots_the_claim_stands_whatever_the_weights():
    found = audited(one_round())
    assert found.trained is not None
    assert found.kept


@pytest.mark.lengthy
def test_without_restoring_the_model_the_audit_refutes_the_general_path(monkeypatch: pytest.MonkeyPatch):
    def keep_state(self, function, row, key):
        self.model.zero_grad()
        return function(*row)

    monkeypatch.setattr(played, "_PROBES", 1)
    monkeypatch.setattr(played, "_ROWS", 16)
    monkeypatch.setattr(GeneralPath, "run", keep_state)
    found = audited(one_round(epsilon=2.0))
    assert found.trained.epsilon <= found.claimed < found.trained_general.epsilon
    assert not found.kept


SAMPLED = {
    "mechanism": "dp-sgd",
    "epsilon": 1.0,
    "delta": 1e-5,
    "clip_norm": 1.0,
    "sampling_probability": 1.0,  # of a secret sample nobody knows which rows share a batch
}


@pytest.mark.lengthy
def test_dp_sgd_is_tried_by_training_and_refuted_with_slots_off(monkeypatch: pytest.MonkeyPatch):
    settings = federation_settings(("alder",), rounds=1, quorum=1, privacy=SAMPLED)
    found = audited(settings)
    assert found.found is None, "there is no single release for canaries"
    assert found.trained is not None
    assert found.kept
    monkeypatch.setattr(played, "_GENERAL_ROWS", 2)  # the other game must refute it
    monkeypatch.setattr(private_steps, "random_slots", lambda rows, total, uniforms: in_order(rows, total))
    assert not audited(settings).kept


def test_where_a_whole_client_is_protected_nothing_is_trained():
    settings = federation_settings(("alder",), rounds=1, quorum=1, privacy=MECHANISMS["client"])
    assert audited(settings).trained is None
