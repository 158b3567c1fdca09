"""Invariants of each client's training, releases, uploads and privacy ledger at the end of a simulated run.

`laws.check` calls `check` for each client. The checks read the history that each bucket records (see `buckets.Bucket`).
A *task* is one invocation of a serverless function. A *step* is the number of store calls so far, so
`existed_at(key, step - 1)` means that `key` was created strictly before that step. To *withdraw* is to skip one round.
A *release* is the copy of an answer that a client stores in its private state before uploading it.

`bucket.first` maps each key to its first creation, and `bucket.attempts` lists all writes, including the failed ones.
`bucket.tampered` holds the keys that an injected fault replaced or removed. `began` and `ended` are steps, whereas
`began_at` is in seconds.
"""

import json

import numpy as np

from fedbucket.client.ledger.chain import Chain, Charge, Released
from fedbucket.client.ledger.ledger import ENTRY, Ledger, events_of
from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.protocol import keys
from fedbucket.protocol.errors import FedbucketError
from fedbucket.protocol.weights import layout
from tests.simulation.buckets import Creation
from tests.simulation.duties import training_marker_prefixes
from tests.simulation.price import epsilon_of
from tests.simulation.scenario import budget_of
from tests.simulation.scheduler import Violation
from tests.simulation.world import TIME_LIMIT, CompletedTraining, World
from tests.support.federations.arithmetic import Arrays, difference, trained_weights


def check(world: World, client: str) -> None:
    """Raise Violation if an invariant does not hold for `client`."""
    for round_ in range(world.settings.rounds):
        _one_release_per_round(world, client, round_)
    _training_was_justified(world, client)
    if world.scenario.private:
        _ledger_is_correct(world, client)
        _ledger_was_listed_afresh(world, client)


def _ledger_was_listed_afresh(world: World, client: str) -> None:
    """A task must list the ledger before appending to it. A task that trains must list it after the training."""
    state = world.states[client]
    trained_until = {learning.task.name: learning.ended for learning in world.learned}
    for entry in state.attempts:
        # A write without an event id comes from the setup or an outside party, and not from the client's functions.
        if entry.event_id and entry.key.startswith(keys.LEDGERS):
            listing_steps = state.listed.get((entry.by, keys.LEDGERS), [])
            earliest_step = trained_until.get(entry.by, 0)  # 0 for a task that did not train
            if not any(earliest_step <= step <= entry.step for step in listing_steps):
                raise Violation(
                    "a task lists the ledger before appending", f"{entry.by} wrote {entry.key} without a listing"
                )


def _one_release_per_round(world: World, client: str, round_: int) -> None:
    """Compare a client's stored release with its uploads, and the uploads with the result of its training."""
    state = world.states[client]
    name = world.settings.name
    release_keys = [keys.Release(name, round_, withdrawn) for withdrawn in (False, True)]
    releases = [key for key in release_keys if str(key) in state.first]
    if len(releases) > 1:
        raise Violation("one release per client and round", f"{client} released and withdrew from round {round_}")
    uploads = _uploads(world, client, round_)
    if world.scenario.masked:
        for upload in uploads:
            _upload_is_masked(world, upload)
        was_release_lost = any(str(key) in state.tampered for key in releases)
        if was_release_lost and not world.scenario.private:
            return  # without a ledger a lost release goes unnoticed, and its replacement has fresh masks
    if len({upload.sha256 for upload in uploads}) > 1:
        raise Violation("one release per client and round", f"{client} uploaded different bytes for round {round_}")
    for upload in uploads:
        if (
            not releases
            or not state.existed_at(releases[0], upload.step - 1)
            or state.bytes_of(releases[0]) != upload.data
        ):
            raise Violation(
                "a release is stored before it is uploaded",
                f"{upload.by} uploaded {upload.key}, which {client} had not stored",
            )
        if not world.scenario.private and not world.scenario.masked:
            model = world.parent.bytes_of(keys.Model(name, round_))
            weights = trained_weights(layout.load(model), client, round_)
            _update_matches_training(upload.key, layout.load(upload.data), weights)


def _upload_is_masked(world: World, upload: Creation) -> None:
    """An upload is masked, and without differential privacy its plaintext is the result of training."""
    if upload.key.endswith(".withdrawn.json"):
        return
    masked = world.masking.plaintexts.get(upload.sha256)
    if masked is None:
        raise Violation("every uploaded update is masked", f"{upload.key} is not masked")
    model = world.parent.bytes_of(keys.Model(world.settings.name, masked.round))
    learned = difference(layout.load(model), masked.client, masked.round)
    if not world.scenario.private:
        _update_matches_training(upload.key, masked.difference, learned)


def _update_matches_training(key: str, sent: Arrays, trained: Arrays) -> None:
    for name in trained:
        if np.any(sent[name] != trained[name]):
            raise Violation("an update equals the result of training", f"{key} differs")


def _uploads(world: World, client: str, round_: int) -> list[Creation]:
    """Return every upload that the client's functions attempted for a round, successful or not."""
    answer_keys = [str(keys.Answer(world.settings.name, client, round_, withdrawn)) for withdrawn in (False, True)]
    return [upload for upload in world.parent.attempts if upload.key in answer_keys and upload.event_id]


def _training_was_justified(world: World, client: str) -> None:
    """A client trains only for the newest, unanswered round, and a sweep does not repeat a running attempt."""
    name = world.settings.name
    parent = world.parent
    for learning in world.learned:
        if learning.client != client:
            continue
        task = learning.task
        round_ = learning.round
        if parent.existed_at(keys.Model(name, round_ + 1), task.began - 1):
            raise Violation("a client trains only the newest model", f"{task.name} trained for round {round_}")
        for answer in (keys.Answer(name, client, round_), keys.Answer(name, client, round_, withdrawn=True)):
            if parent.existed_at(answer, task.began - 1) and str(answer) not in parent.tampered:
                raise Violation(
                    "a client does not train for an answered round", f"{task.name} trained for round {round_}"
                )
        if task.event_id.startswith("timer:") and _repeats_running_attempt(world, learning):
            raise Violation("a sweep does not repeat a running attempt", f"{task.name} trained for round {round_}")


def _repeats_running_attempt(world: World, learning: CompletedTraining) -> bool:
    """Return whether an earlier attempt was still within its time limit when this training started."""
    start_step = learning.task.began
    state = world.states[learning.client]
    marker_keys = [key for key in state.first if key.startswith(training_marker_prefixes(world, learning.round))]
    marker_ages = [state.age(key, learning.began_at) for key in marker_keys if state.existed_at(key, start_step - 1)]
    training_ages = [
        learning.began_at - other.task.began_at
        for other in world.learned
        if (other.client, other.round) == (learning.client, learning.round) and other.began < start_step
    ]
    return any(age < TIME_LIMIT for age in marker_ages + training_ages)


def _ledger_is_correct(world: World, client: str) -> None:
    """Compare the ledger with the releases, and the budget with an independently computed ε."""
    state = world.states[client]
    budget = budget_of(world.scenario, client)
    try:
        chain = Ledger(state, "data").chain()
    except FedbucketError as error:
        raise Violation("a ledger is an unbroken hash chain", f"{client}: {error}") from error
    charges = list(chain.charges.values())
    paid_rounds = [charge.round for charge in charges if charge.settings_sha256 == world.settings.sha256]
    if len(paid_rounds) != len(set(paid_rounds)):
        raise Violation("a round is paid for once", f"{client} paid for rounds {paid_rounds}")
    assert budget is not None
    spent = _epsilon(charges, budget.delta)
    if spent > budget.epsilon * (1 + 1e-9):
        raise Violation("no budget is exceeded", f"{client} spent ε = {spent} of {budget.epsilon}, {budget.unit}")
    entries = {creation.sha256: creation for key, creation in state.first.items() if key.startswith(keys.LEDGERS)}
    for digest, charge in chain.charges.items():
        # "meadow" is a second study, whose charges `others.ExternalActors` adds without any training.
        if charge.federation != "meadow":
            _charge_was_justified(world, client, charge.round, entries[digest])
    _releases_match_ledger(world, client, chain, entries, paid_rounds)


def _releases_match_ledger(
    world: World, client: str, chain: Chain, entries: dict[str, Creation], paid_rounds: list[int]
) -> None:
    """Check every release and withdrawal. `entries` maps the digest of each ledger entry to its creation."""
    state = world.states[client]
    for key, creation in state.first.items():
        match keys.parse(key):
            case keys.Release(_, round_, withdrawn=True):
                earlier_charges = [
                    charge for digest, charge in chain.charges.items() if entries[digest].step < creation.step
                ]
                _withdrawal_was_justified(world, client, creation, earlier_charges, is_paid=round_ in paid_rounds)
            case keys.Release(_, round_, withdrawn=False):
                _release_is_paid(world, round_, creation, chain, entries)
    for round_ in range(world.settings.rounds):
        _release_is_recorded(world, client, round_, entries)


def _epsilon(charges: list[Charge], delta: float) -> float:
    return epsilon_of(_multipliers(charges), delta)


def _multipliers(charges: list[Charge]) -> list[float]:
    return [event.noise_multiplier for charge in charges for event in events_of([charge])]


def _charge_was_justified(world: World, client: str, round_: int, entry: Creation) -> None:
    """A charge follows training, in a round that was still open when the training ended."""
    training_end_steps = [learning.ended for learning in world.learned if learning.task.name == entry.by]
    if not training_end_steps:
        raise Violation("a charge follows completed training", f"{entry.by} charged round {round_} of {client}")
    if world.parent.existed_at(keys.Model(world.settings.name, round_ + 1), training_end_steps[0] - 1):
        raise Violation("no privacy is spent on a round that has closed", f"{entry.by} charged round {round_}")


def _withdrawal_was_justified(
    world: World, client: str, release: Creation, earlier_charges: list[Charge], is_paid: bool
) -> None:
    """A client withdraws only if a dispute excludes it, or if its remaining budget cannot pay for the round."""
    if is_paid:
        raise Violation("a client releases a round that it paid for", f"{release.by} withdrew after paying")
    if client in _disputed_clients(world, release):
        return
    budget = budget_of(world.scenario, client)
    mechanism = mechanism_of(world.settings, client)
    assert budget is not None
    assert mechanism is not None
    next_round_multipliers = [event.noise_multiplier for event in mechanism.events]
    if epsilon_of(_multipliers(earlier_charges) + next_round_multipliers, budget.delta) <= budget.epsilon:
        raise Violation("a client withdraws only if it cannot pay", f"{release.by} withdrew")


def _disputed_clients(world: World, release: Creation) -> list[str]:
    """Return the clients that a dispute about masks excludes from a release's round."""
    key = keys.parse(release.key)
    assert isinstance(key, keys.Release)
    model = world.parent.bytes_of(keys.Model(world.settings.name, key.round))
    return layout.layout_of(model).metadata.get("disputed", "").split(",")


def _release_is_paid(world: World, round_: int, release: Creation, chain: Chain, entries: dict[str, Creation]) -> None:
    """A release names the earlier ledger entry that paid for it, and states the correct ε."""
    metadata = layout.layout_of(release.data).metadata
    study_charges = {
        digest: charge for digest, charge in chain.charges.items() if charge.settings_sha256 == world.settings.sha256
    }
    charge_digest = metadata.get(ENTRY, "")
    if charge_digest not in study_charges or study_charges[charge_digest].round != round_:
        raise Violation("a release names its charge in the ledger", f"{release.key} names {charge_digest}")
    if entries[charge_digest].step >= release.step:
        raise Violation("a release is paid for before it is stored", release.key)
    statement = json.loads(metadata["privacy"])
    charges = list(study_charges.values())
    # The stated ε covers this charge, and may also cover rounds that were charged after it.
    fewest_charges = list(study_charges).index(charge_digest) + 1
    charge_counts = range(fewest_charges, len(study_charges) + 1)
    epsilons = [_epsilon(charges[:count], statement["delta"]) for count in charge_counts]
    stated = statement["epsilon_federation"]
    relative_tolerance = 1e-6
    is_correct = any(abs(stated - spent) < relative_tolerance * spent for spent in epsilons)
    if not is_correct:
        raise Violation("an update states the correct ε", f"{release.key}: not one of {epsilons}")


def _release_is_recorded(world: World, client: str, round_: int, entries: dict[str, Creation]) -> None:
    """The ledger records a release's digest before the release is uploaded."""
    step_by_digest = {}
    for entry in entries.values():
        if json.loads(entry.data)["kind"] == "released":
            step_by_digest[Released.from_bytes(entry.data, "entry").sha256] = entry.step

    for upload in _uploads(world, client, round_):
        if upload.key.endswith(".withdrawn.json"):
            continue
        if upload.sha256 not in step_by_digest or step_by_digest[upload.sha256] >= upload.step:
            raise Violation("the ledger records a release before its upload", f"{upload.by} uploaded {upload.key}")
