"""What holds of each client when a run is over: what it learned, released, uploaded and paid."""

import json
from itertools import chain

import numpy as np

from fedbucket.client.ledger.chain import Chain, Charge, Released
from fedbucket.client.ledger.ledger import ENTRY, Ledger, events_of
from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.protocol import keys
from fedbucket.protocol.errors import FedbucketError
from fedbucket.protocol.weights import layout
from tests.simulation.buckets import Creation
from tests.simulation.duties import marks_of_training
from tests.simulation.price import epsilon_of
from tests.simulation.scenario import granted
from tests.simulation.scheduler import Violation
from tests.simulation.world import TIME_LIMIT, Learning, World
from tests.support.federations.arithmetic import difference, trained


def check(world: World, client: str) -> None:
    """Raise Violation if anything about `client` is not as it must be."""
    for round_ in range(world.settings.rounds):
        _one_release_a_round(world, client, round_)
    _training_was_due(world, client)
    if world.scenario.private:
        _account_is_true(world, client)
        _ledger_was_listed_afresh(world, client)


def _ledger_was_listed_afresh(world: World, client: str) -> None:
    """A call appends to the ledger only after it has listed it, and after its training if it trains."""
    state = world.states[client]
    trained_until = {learning.task.name: learning.ended for learning in world.learned}
    for made in state.attempts:
        if made.event_id and made.key.startswith(keys.LEDGERS):
            steps = state.listed.get((made.by, keys.LEDGERS), [])
            if not any(trained_until.get(made.by, 0) <= step <= made.step for step in steps):
                raise Violation("a ledger is listed afresh", f"{made.by} wrote {made.key} without a listing")


def _one_release_a_round(world: World, client: str, round_: int) -> None:
    """Hold what a client released against what it uploaded, and that against what it learned."""
    state = world.states[client]
    name = world.settings.name
    kept = [key for withdrawn in (False, True) if str(key := keys.Release(name, round_, withdrawn)) in state.first]
    if len(kept) > 1:
        raise Violation("one release a client and round", f"{client} released and withdrew from round {round_}")
    uploads = _uploads(world, client, round_)
    if world.scenario.masked:
        for made in uploads:
            _is_masked(world, made)
        if not world.scenario.private and state.tampered & set(map(str, kept)):
            return  # without an account nobody knows of a release that is lost, and the next has masks of its own
    if len({made.sha256 for made in uploads}) > 1:
        raise Violation("one release a client and round", f"{client} uploaded different bytes for round {round_}")
    for made in uploads:
        if not kept or not state.had(kept[0], made.step - 1) or state.bytes_of(kept[0]) != made.data:
            raise Violation("what is uploaded was kept", f"{made.by} uploaded {made.key}, which {client} did not keep")
        if not world.scenario.private and not world.scenario.masked:
            weights = trained(layout.load(world.parent.bytes_of(keys.Model(name, round_))), client, round_)
            found = layout.load(made.data)
            if any(np.any(found[tensor] != weights[tensor]) for tensor in weights):
                raise Violation("an update is what was learned", f"{made.key} is not")


def _is_masked(world: World, made: Creation) -> None:
    """What leaves is under masks, and what is under them was learned."""
    if made.key.endswith(".withdrawn.json"):
        return
    masked = world.masking.made.get(made.sha256)
    if masked is None:
        raise Violation("what leaves is masked", f"{made.key} is not")
    model = world.parent.bytes_of(keys.Model(world.settings.name, masked.round))
    learned = difference(layout.load(model), masked.client, masked.round)
    if not world.scenario.private and any(np.any(masked.difference[name] != learned[name]) for name in learned):
        raise Violation("an update is what was learned", f"{made.key} is not")


def _uploads(world: World, client: str, round_: int) -> list[Creation]:
    """Return all that the client's functions tried to upload for a round."""
    wanted = [str(keys.Answer(world.settings.name, client, round_, withdrawn)) for withdrawn in (False, True)]
    return [made for made in world.parent.attempts if made.key in wanted and made.event_id]


def _training_was_due(world: World, client: str) -> None:
    """Training is for the newest round only, if that has no answer, and a sweep does not double what is under way."""
    name = world.settings.name
    parent = world.parent
    for learning in world.learned:
        if learning.client != client:
            continue
        task = learning.task
        round_ = learning.round
        if parent.had(keys.Model(name, round_ + 1), task.began - 1):
            raise Violation("only the newest model is trained on", f"{task.name} trained for round {round_}")
        for answer in (keys.Answer(name, client, round_), keys.Answer(name, client, round_, withdrawn=True)):
            if parent.had(answer, task.began - 1) and str(answer) not in parent.tampered:
                raise Violation("what is answered is not trained for", f"{task.name} trained for round {round_}")
        if task.event_id.startswith("timer:") and _is_under_way(world, learning):
            raise Violation("a sweep does not double what is under way", f"{task.name} trained for round {round_}")


def _is_under_way(world: World, learning: Learning) -> bool:
    """Return whether another attempt, begun before the task of `learning`, was young when that trained all the same."""
    began = learning.task.began
    state = world.states[learning.client]
    marks = [key for key in state.first if key.startswith(marks_of_training(world, learning.round))]
    ages = [state.age(key, learning.began_at) for key in marks if state.had(key, began - 1)]
    trainings = [
        learning.began_at - other.task.began_at
        for other in world.learned
        if (other.client, other.round) == (learning.client, learning.round) and other.began < began
    ]
    return min(ages + trainings, default=TIME_LIMIT) < TIME_LIMIT


def _account_is_true(world: World, client: str) -> None:
    """Hold an account against what was released, and ε against what is computed by other means."""
    state = world.states[client]
    budget = granted(world.scenario, client)
    try:
        account = Ledger(state, "data").chain()
    except FedbucketError as error:
        raise Violation("an account is a whole chain", f"{client}: {error}") from error
    charges = list(account.charges.values())
    paid = [charge.round for charge in charges if charge.settings_sha256 == world.settings.sha256]
    if len(paid) != len(set(paid)):
        raise Violation("a round is paid for once", f"{client} paid for rounds {paid}")
    assert budget is not None
    spent = _epsilon(charges, budget.delta)
    if spent > budget.epsilon * (1 + 1e-9):
        raise Violation("no budget is exceeded", f"{client} spent ε = {spent} of {budget.epsilon}, {budget.unit}")
    entries = {made.sha256: made for key, made in state.first.items() if key.startswith(keys.LEDGERS)}
    for digest, charge in account.charges.items():
        if charge.federation != "meadow":
            _charge_was_due(world, client, charge.round, entries[digest])
    for key, made in state.first.items():
        match keys.parse(key):
            case keys.Release(_, round_, True):
                before = [charge for digest, charge in account.charges.items() if entries[digest].step < made.step]
                _withdrawal_was_due(world, client, made, before, round_ in paid)
            case keys.Release(_, round_, False):
                _release_is_paid(world, round_, made, account, entries)
    for round_ in range(world.settings.rounds):
        _release_is_noted(world, client, round_, entries)


def _epsilon(charges: list[Charge], delta: float) -> float:
    return epsilon_of(_multipliers(charges), delta)


def _multipliers(charges: list[Charge]) -> list[float]:
    return list(chain.from_iterable((event.noise_multiplier for event in events_of([charge])) for charge in charges))


def _charge_was_due(world: World, client: str, round_: int, entry: Creation) -> None:
    """Privacy is spent on what was learned, in a round that had not closed when training ended."""
    ended = [learning.ended for learning in world.learned if learning.task.name == entry.by]
    if not ended:
        raise Violation("privacy is spent on what was learned", f"{entry.by} charged round {round_} of {client}")
    if world.parent.had(keys.Model(world.settings.name, round_ + 1), ended[0] - 1):
        raise Violation("no privacy is spent on a round that has closed", f"{entry.by} charged round {round_}")


def _withdrawal_was_due(world: World, client: str, made: Creation, before: list[Charge], paid: bool) -> None:
    """A client withdraws by itself only where its budget, after the charges `before`, pays for no further round."""
    if paid:
        raise Violation("what is paid for is released", f"{made.by} withdrew all the same")
    if client in _left_out(world, made):
        return
    budget = granted(world.scenario, client)
    plan = mechanism_of(world.settings, client)
    assert budget is not None
    assert plan is not None
    one_more = [event.noise_multiplier for event in plan.events]
    if epsilon_of(_multipliers(before) + one_more, budget.delta) <= budget.epsilon:
        raise Violation("a client withdraws only if it cannot pay", f"{made.by} withdrew")


def _left_out(world: World, made: Creation) -> list[str]:
    """Return who takes no part in the round of a release, after a dispute about masks."""
    key = keys.parse(made.key)
    assert isinstance(key, keys.Release)
    model = world.parent.bytes_of(keys.Model(world.settings.name, key.round))
    return layout.layout_of(model).metadata.get("disputed", "").split(",")


def _release_is_paid(world: World, round_: int, made: Creation, account: Chain, entries: dict[str, Creation]) -> None:
    """A release names the entry that it was charged by before, and says truly what was spent with it."""
    metadata = layout.layout_of(made.data).metadata
    own = {digest: each for digest, each in account.charges.items() if each.settings_sha256 == world.settings.sha256}
    entry = metadata.get(ENTRY, "")
    if entry not in own or own[entry].round != round_:
        raise Violation("a release names its entry", f"{made.key} names {entry}")
    if entries[entry].step >= made.step:
        raise Violation("a release is paid for before it is kept", made.key)
    said = json.loads(metadata["privacy"])
    charges = list(own.values())
    upto = range(list(own).index(entry) + 1, len(own) + 1)  # others may have been charged since
    sums = [_epsilon(charges[:count], said["delta"]) for count in upto]
    if not any(abs(said["epsilon_federation"] - spent) < 1e-6 * spent for spent in sums):
        raise Violation("an update says what was spent", f"{made.key}: not one of {sums}")


def _release_is_noted(world: World, client: str, round_: int, entries: dict[str, Creation]) -> None:
    """What leaves stands in the account before, by its digest."""
    noted = {Released.from_bytes(made.data, "entry").sha256: made.step for made in entries.values() if _notes(made)}
    for made in _uploads(world, client, round_):
        if not made.key.endswith(".withdrawn.json") and noted.get(made.sha256, made.step) >= made.step:
            raise Violation("a release is noted before it leaves", f"{made.by} uploaded {made.key}")


def _notes(entry: Creation) -> bool:
    return json.loads(entry.data)["kind"] == "released"
