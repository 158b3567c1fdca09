"""The recovery procedures of `docs/how-to/troubleshoot.md`: each failure, its fix and the expected outcome."""

from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest

from fedbucket.aggregator.diagnostics.inspection import status, verify
from fedbucket.client.ledger.ledger import Ledger, events_of
from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.protocol import keys
from fedbucket.protocol.errors import DifferentContent, InvalidTensorFile, LedgerError, SettingsError, StoreUnavailable
from fedbucket.protocol.privacy.guarantee import gaussian_epsilon
from fedbucket.protocol.settings import FederationSettings, read_federation
from fedbucket.protocol.stores import Store
from fedbucket.protocol.triggers.events import ObjectCreated
from fedbucket.protocol.weights import layout
from fedbucket.studies.propose import start as starting
from tests.support.federations import private
from tests.support.federations.arithmetic import FIRST, model_file, reference
from tests.support.federations.federation import Federation
from tests.support.federations.private import DELTA, EPSILON, RELEASE, UPDATE, PrivateFederation, agreed_settings
from tests.support.settings import CLIENTS, DEADLINE, PRIVATE, federation_settings
from tests.support.stores.buckets import Bucket, contents

SETTINGS = federation_settings(rounds=4)
UNDISTURBED = reference(SETTINGS, [CLIENTS] * 4)  # the models of a run in which every client answers every round


def run_until_round(federation: Federation, round_: int) -> Federation:
    """Start the federation, and deliver events until the round has opened."""
    federation.start().deliver_until(keys.Model(federation.settings.name, round_))
    return federation


def start_follow_up(first: Federation, settings: FederationSettings, folder: Path) -> PrivateFederation:
    """Start a federation from the last model of `first`, in the same buckets, as `fedbucket start --init` does."""
    last = folder / "last.safetensors"
    last.write_bytes(first.models[-1])
    second = PrivateFederation(settings)
    second.clock = first.clock
    second.events = first.events
    second.parent_bucket = first.parent_bucket
    second.states |= {client: state for client, state in first.states.items() if client in second.states}
    second.inboxes |= {client: inbox for client, inbox in first.inboxes.items() if client in second.inboxes}
    starting.start(second.parent_bucket, settings, starting.first_model(None, settings, last))
    return second


def spent(federation: Federation, client: str) -> tuple[int, float]:
    """Return the number of charges in a client's ledger, and their total ε from an independent accountant."""
    _, charges, _ = Ledger(federation.states[client], "data").read()
    return len(charges), private.gaussian_epsilon([event.noise_multiplier for event in events_of(charges)])


def stated_multiplier(federation: PrivateFederation, round_: int) -> float:
    """Return the noise multiplier that an update states."""
    return federation.statement("alder", round_)["noise_multiplier"]


def assert_verifies(federation: Federation) -> None:
    assert {row.verdict for row in verify(federation.parent_bucket, federation.settings.name)} == {"good"}


# A client's bucket is lost.


def test_timer_refills_a_recreated_inbox():
    federation = run_until_round(Federation(SETTINGS), 2)
    federation.empty_inbox("birch")
    federation.sweep_parent()
    assert contents(federation.inboxes["birch"]).keys() == {str(keys.Ticket("orchard", 2))}
    assert federation.run().models == UNDISTURBED


def test_client_without_inbox_takes_part_by_timer():
    class WithoutBirchInbox(Federation):
        def _open_inbox(self, url: str) -> Store:
            if url == "gs://birch":
                raise StoreUnavailable("the bucket does not exist")
            return super()._open_inbox(url)

        def sweep_parent(self) -> None:
            with suppress(ExceptionGroup):
                super().sweep_parent()

        def deliver(self, event: ObjectCreated) -> None:
            with suppress(ExceptionGroup):
                super().deliver(event)

    federation = WithoutBirchInbox(SETTINGS).run()
    assert contents(federation.inboxes["birch"]) == {}
    assert federation.models == UNDISTURBED


def test_lost_state_pauses_a_client_without_double_charge():
    federation = PrivateFederation(federation_settings(rounds=4, privacy=PRIVATE))
    run_until_round(federation, 1)
    backup = federation.states["birch"]
    federation.states["birch"] = Bucket(federation.clock)
    with pytest.raises(LedgerError, match="restore the ledger: nothing is released without it"):
        federation.train("birch", 1)
    federation.offline = {"birch"}
    federation.sweep_parent()
    federation.deliver_all()
    federation.clock.advance(DEADLINE)
    federation.sweep_parent()
    assert federation.summary(1).absent == ("birch",)
    federation.states["birch"] = backup
    federation.offline = set()
    federation.run()
    assert [federation.summary(round_).averaged for round_ in (2, 3)] == [CLIENTS] * 2
    assert [round_ for _, round_ in federation.charges("birch")] == [0, 2, 3]
    federation.assert_sound()


# The parent's bucket is restored.


@pytest.mark.lengthy
@pytest.mark.parametrize("lost", [0, 1, 6], ids=lambda lost: f"without its newest {lost}")
@pytest.mark.parametrize("delivered", range(5, 50, 9))
def test_restored_parent_bucket_gives_the_same_models(delivered: int, lost: int):
    """The bucket is backed up after `delivered` events, and restored without its newest `lost` objects."""
    federation = Federation(SETTINGS).start()
    for _ in range(delivered):
        federation.deliver(federation.events.pop(0))
    created_keys = list(dict.fromkeys(key for key, _ in federation.parent_bucket.attempts))
    backup = contents(federation.parent_bucket)
    surviving_keys = created_keys[: len(created_keys) - lost]
    federation.restore({key: backup[key] for key in surviving_keys})
    assert federation.run().models == UNDISTURBED
    assert_verifies(federation)


def test_lost_cohort_is_redecided_and_conflict_reported():
    """Round 0 closes without birch. A restore then loses its cohort.json and model 1, and birch answers.

    cohort.json lists the updates to average. It is written again, now with birch, so the new model 1 differs from the
    lost one. The clients' inboxes still hold the tickets for the lost model, which conflict with the new tickets.
    """
    federation = Federation(SETTINGS).start()
    federation.offline = {"birch"}
    federation.deliver_all()
    earlier = contents(federation.parent_bucket)
    federation.clock.advance(DEADLINE)
    federation.sweep_parent()
    federation.deliver_until(keys.Answer("orchard", "cedar", 1))
    federation.restore(earlier)
    federation.offline = set()
    federation.sweep_client("birch")
    with pytest.raises(ExceptionGroup) as caught:
        federation.sweep_parent()
    federation.events.clear()
    assert federation.summary(0).averaged == CLIENTS
    assert caught.group_contains(DifferentContent, match="inbox/000001.json")
    federation.clock.advance(DEADLINE)
    for client in CLIENTS:
        federation.sweep_client(client)
    federation.events.clear()
    federation.sweep_parent()  # closes the round, after which the conflict is no longer reported
    assert status(federation.parent_bucket, "orchard").round == 2
    assert_verifies(federation.run())


# The set of clients changes.


def test_stuck_client_is_left_out_of_the_next_study(tmp_path: Path):
    first = Federation(federation_settings(rounds=2))
    first.offline = {"birch"}
    first.run()
    for round_ in range(2):
        assert first.summary(round_).absent == ("birch",)
    second = start_follow_up(first, federation_settings(("alder", "cedar"), rounds=3, name="orchard-2"), tmp_path)
    started_at = second.clock.now
    second.run()
    assert second.clock.now - started_at < DEADLINE  # no round waited for its deadline
    for round_ in range(3):
        assert second.summary(round_).averaged == ("alder", "cedar")
    assert_verifies(second)


def test_follow_up_study_adds_a_client(tmp_path: Path):
    first = PrivateFederation(federation_settings(("alder", "birch"), rounds=2, privacy=PRIVATE))
    first.run()
    second = start_follow_up(first, federation_settings(rounds=2, privacy=PRIVATE, name="orchard-2"), tmp_path)
    second.set_budget(2 * EPSILON, "alder", "birch")
    second.run()
    for round_ in range(2):
        assert second.summary(round_).averaged == CLIENTS
    assert {client: spent(second, client)[0] for client in CLIENTS} == {"alder": 4, "birch": 4, "cedar": 2}
    assert_verifies(second)


# A mistake in the settings.


def test_errors_before_the_start_name_the_setting(tmp_path: Path):
    path = tmp_path / "federation.toml"
    path.write_text('name = "orchard"\nrounds = 0\n[round]\nquorum = 3\ndeadline = "2h"\n')
    with pytest.raises(SettingsError) as caught:
        read_federation(path)
    settings = [problem.partition(":")[0] for problem in caught.value.problems]
    assert settings == ["rounds", "train.learning_rate", "privacy", "client"]
    weights = tmp_path / "last.safetensors"
    weights.write_bytes(layout.dump({"bias": np.array([1.0, np.nan]), "weight": np.zeros(3)}, {}))
    with pytest.raises(
        InvalidTensorFile, match=r"expected finite weights to start from, got NaN or infinity in \['bias'\]"
    ):
        starting.first_model(None, SETTINGS, weights)


def test_corrected_study_needs_a_new_name(tmp_path: Path):
    wrong = Federation(federation_settings(rounds=9, train={"learning_rate": 100.0})).start()
    started_at = wrong.clock.now
    wrong.offline = set(CLIENTS)
    wrong.deliver_all()
    corrected = federation_settings(rounds=2, train={"learning_rate": 0.1})
    with pytest.raises(DifferentContent, match="a study cannot be changed: give this one another name"):
        starting.start(wrong.parent_bucket, corrected, wrong.models[0])
    second = start_follow_up(wrong, federation_settings(rounds=2, name="orchard-2"), tmp_path).run()
    for round_ in range(2):
        assert second.summary(round_).averaged == CLIENTS
    wrong.run()
    assert wrong.ending().reason == "void"
    assert wrong.ending().round == 3
    # Each of the three void rounds lasts twice its deadline. The 100 seconds are a margin.
    assert wrong.clock.now - started_at < 6 * DEADLINE + 100


# Privacy.


@pytest.mark.lengthy
def test_exhausted_budget_withdraws_a_client_until_raised():
    settings = federation_settings(rounds=15, privacy=PRIVATE)
    mechanism = mechanism_of(settings, "birch")
    federation = PrivateFederation(settings)
    # Birch's budget just covers 12 rounds, which compose to μ = √12 / noise multiplier.
    mu = 12**0.5 / mechanism.event.noise_multiplier
    federation.set_budget(gaussian_epsilon(mu, DELTA) * 1.0001, "birch")
    federation.start().run_rounds(14)
    withdrawn = [federation.summary(round_).withdrawn for round_ in range(14)]
    assert withdrawn == [()] * 12 + [("birch",)] * 2
    charge_count, total_epsilon = spent(federation, "birch")
    assert charge_count == 12
    assert total_epsilon == pytest.approx(private.gaussian_epsilon([mechanism.event.noise_multiplier] * 12))
    federation.set_budget(EPSILON, "birch")
    federation.run()
    assert federation.summary(14).averaged == CLIENTS
    assert federation.ending().reason == "rounds"
    assert_verifies(federation)


@pytest.mark.lengthy
def test_extension_continues_the_model_and_the_ledger(tmp_path: Path):
    first = PrivateFederation(federation_settings(rounds=3, privacy=PRIVATE))
    first.run()
    second = start_follow_up(first, federation_settings(rounds=10, privacy=PRIVATE, name="orchard-2"), tmp_path)
    final_weights = layout.load(first.models[-1])
    initial_weights = layout.load(second.models[0])
    for name in final_weights:
        assert (final_weights[name] == initial_weights[name]).all()
    second.set_budget(2 * EPSILON, *CLIENTS)
    second.run()
    for round_ in range(10):
        assert second.summary(round_).averaged == CLIENTS
    multipliers = [stated_multiplier(first, round_) for round_ in range(3)]
    multipliers += [stated_multiplier(second, round_) for round_ in range(10)]
    total_epsilon = private.gaussian_epsilon(multipliers)
    assert EPSILON < total_epsilon < 1.6 * EPSILON  # two studies compose to less than the sum of their ε
    for client in CLIENTS:
        charge_count, epsilon_spent = spent(second, client)
        assert charge_count == 3 + 10  # the rounds of both studies
        assert epsilon_spent == pytest.approx(total_epsilon)
    assert_verifies(second)


def test_unaffordable_extension_does_not_train(tmp_path: Path):
    """The first study uses up each client's budget, and nobody raises it."""
    first = PrivateFederation(federation_settings(rounds=3, privacy=PRIVATE))
    first.run()
    second = start_follow_up(first, federation_settings(rounds=10, privacy=PRIVATE, name="orchard-2"), tmp_path).run()
    assert second.ending().reason == "void"
    assert second.ending().round == 3  # three rounds in a row without a quorum end a study
    assert [spent(second, client)[0] for client in CLIENTS] == [3] * 3
    assert all(learner.calls == [] for learner in second.learners.values())


def test_lost_release_is_restored_or_skipped():
    """A release is a client's stored copy of its noised update. RELEASE and UPDATE are alder's, for round 0."""
    federation = PrivateFederation(agreed_settings("example")).opened()
    federation.train()
    state = federation.states["alder"]
    uploads = federation.uploads()
    backup = state.read(RELEASE)
    state.remove(RELEASE)
    federation.parent_bucket.remove(UPDATE)
    with pytest.raises(LedgerError, match=f"{RELEASE} in .* is lost, but the privacy ledger has charged it"):
        federation.train()
    state.create(RELEASE, backup)
    federation.train()
    assert federation.uploads() == uploads
    # Without a backup, alder skips round 0 and takes part again once round 1 opens.
    state.remove(RELEASE)
    federation.parent_bucket.create(str(keys.Model("orchard", 1)), model_file(federation.settings, 1, FIRST))
    federation.train(round_=1)
    assert federation.charges() == [("orchard", 0), ("orchard", 1)]
