"""Outside interference: other tools, other federations, accidents, and the operators who repair them.

The simulated cloud (`World`) calls `ExternalActors.interfere` for each new object, until fault injection ends. Each
`choices.maybe_choose` draws one of the given faults at the given rate, and returns None if no fault occurs.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from fedbucket.client.ledger.ledger import Ledger, Spending
from fedbucket.client.privacy.accounting import GaussianRelease
from fedbucket.protocol import keys
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import AlreadyExists, BudgetExceeded
from fedbucket.protocol.records import Outcome, Receipt
from fedbucket.protocol.weights import layout
from tests.simulation import answers
from tests.simulation.accidents import Accidents
from tests.simulation.liars import OVERSIZED, UPLOAD_FAULTS, ByzantineParties, corrupt_shares
from tests.simulation.scenario import budget_of
from tests.support.federations.arithmetic import difference

if TYPE_CHECKING:
    from tests.simulation.world import World

_STRANGER = "zinnia"  # a client that is not on the roster
_RESTORED_AFTER = 60.0  # seconds until an operator repairs the damage
_TAMPERED_AFTER = 9  # seconds after an object's creation


class ExternalActors:
    """Everything that changes the buckets, apart from the federation's own functions.

    Attributes:
        by_hand: each (client, round) for which another tool answered, or tried to.
        forged_tickets: each (client, round) for which the inbox held a ticket that the parent did not write.
        accidents: damage to the clients' private state.
        byzantine: Byzantine behaviour in secure aggregation.
    """

    def __init__(self, world: World) -> None:
        self.by_hand: set[tuple[str, int]] = set()
        self.forged_tickets: set[tuple[str, int]] = set()
        self.accidents = Accidents(world)
        self.byzantine = ByzantineParties(world)
        self._world = world
        self._name = world.settings.name

    def interfere(self, bucket: str, key: keys.Key | None) -> None:
        """Draw and schedule the interference that follows the creation of an object."""
        match key:
            case keys.Model(_, round_):
                self._answer_by_hand(round_)
            case keys.Answer(_, client, round_, withdrawn=False) if client != _STRANGER:
                self._draw_tampering(str(key), f"update of {client} in round {round_}")
                self.accidents.interfere(client, round_)
            case keys.Receipt(_, round_, client):  # with merged steps, little time passes until the update is averaged
                update = keys.Answer(self._name, client, round_)
                self._draw_tampering(str(update), f"recorded update of {client} in round {round_}")
            case keys.UnmaskRequest(_, client, round_):
                self.byzantine.draw_bad_answer(client, round_)
                self.byzantine.draw_forged_request(client, round_)
            case keys.UnmaskAnswer(_, client, round_):
                self._draw_tampering(str(key), f"unmasking answer of {client} in round {round_}")
                self.byzantine.ask_again(client, round_)
            case keys.Attempt(_, round_, number) if self._world.scenario.private:
                self._spend_elsewhere(bucket.removeprefix("state of "), round_, number)

    def plant_tickets(self) -> None:
        """Put forged tickets, which name a wrong model digest, into some inboxes."""
        world = self._world
        for client, inbox in world.inboxes.items():
            name = f"a forged ticket in the inbox of {client}"
            planted = world.choices.maybe_choose(name, world.scenario.tampering, ("for round 0", "for round 1"))
            if planted is not None:
                round_ = int(planted.removeprefix("for round "))
                self.forged_tickets.add((client, round_))
                inbox.create(str(keys.Ticket(self._name, round_)), answers.forge_ticket(world.settings, round_))

    def restore_all(self) -> None:
        """Repair every accident."""
        for key in sorted(self._world.parent.tampered):
            self.restore(key)
        for client in self._world.scenario.clients:
            self.accidents.restore(client)

    def lacks_updates(self, client: str) -> bool:
        """Return whether one of the client's uploads is currently missing from the parent bucket, or replaced."""
        parent = self._world.parent
        client_keys = [key for key in parent.tampered if f"/{client}/" in key]
        for key in client_keys:
            is_intact = parent.has(key) and parent.read(key) == parent.bytes_of(key)  # its original bytes
            if not is_intact:
                return True
        return False

    def lose(self, key: str) -> None:
        """Let the parent lose an update, until an operator restores it."""
        self._tamper(key, lost=True)

    def _answer_by_hand(self, round_: int) -> None:
        """Draw which clients answer this round with another tool, and schedule their uploads."""
        world = self._world
        model = world.parent.bytes_of(keys.Model(self._name, round_))
        for client in [*world.scenario.clients, _STRANGER]:
            is_masked = world.scenario.masked and client != _STRANGER
            kinds = answers.KINDS
            if is_masked:
                kinds += UPLOAD_FAULTS
            kind = world.choices.maybe_choose(f"{client} in round {round_}", world.scenario.behaviour, kinds)
            if kind is not None:
                self.by_hand.add((client, round_))
                masked_update = self._make_masked_update(client, round_, model, kind) if is_masked else None
                for delay, withdrawn, data in answers.files(world.settings, client, round_, model, kind, masked_update):
                    key = str(keys.Answer(self._name, client, round_, withdrawn))
                    world.act(
                        f"{client} answers round {round_} with another tool", delay, partial(self.upload, key, data)
                    )

    def _make_masked_update(self, client: str, round_: int, model: bytes, kind: str) -> bytes:
        masking = self._world.masking
        learned = difference(layout.load(model), f"{client} by hand", round_)
        scale = 100 if kind == OVERSIZED else 0.1  # far above or below the norm bound of 1
        update = masking.upload(client, round_, model, {name: scale * array for name, array in learned.items()})
        if kind.startswith("deals"):  # the faults named "deals shares that …"
            return corrupt_shares(masking, client, round_, sha256(model), update, kind)
        return update

    def upload(self, key: str, data: bytes) -> None:
        """Create an object in the parent bucket, unless its key already exists."""
        with suppress(AlreadyExists):
            self._world.parent.create(key, data)

    def _spend_elsewhere(self, client: str, round_: int, attempt: int) -> None:
        """Let another federation charge the same data set's ledger while the client trains."""
        world = self._world
        name = f"another federation charges {client} during attempt {attempt} at round {round_}"
        if world.choices.maybe_choose(name, world.scenario.spending, ("a small charge",)) is None:
            return
        ledger = Ledger(world.faults.watch(world.states[client]), "data")
        # "meadow" is the other federation, with a made-up settings digest. A noise multiplier of 50 costs little.
        spending = Spending("meadow", "e" * 64, round_, "test", (GaussianRelease(50.0),))
        budget = budget_of(world.scenario, client)
        assert budget is not None

        def charge() -> None:
            with suppress(BudgetExceeded):
                ledger.charge(budget, spending)

        # The delay is the duration of training, so that this charge competes with the client's own.
        world.begin(name, event_id="", run=charge, ended=world.note, delay=world.scenario.duration)

    def _draw_tampering(self, key: str, name: str) -> None:
        """Draw whether an object is replaced or lost, although no party has permission to do either."""
        world = self._world
        accident = world.choices.maybe_choose(name, world.scenario.tampering, ("replaced at once", "replaced", "lost"))
        if accident is not None:
            delay = 0 if accident == "replaced at once" else _TAMPERED_AFTER
            world.act(f"the {name} is {accident}", delay, partial(self._tamper, key, lost=accident == "lost"))

    def _tamper(self, key: str, lost: bool) -> None:
        parent = self._world.parent
        parsed_key = keys.parse(key)
        assert isinstance(parsed_key, keys.Answer | keys.UnmaskAnswer)
        faults_have_ended = self._world.faults.quiet
        if faults_have_ended or not parent.has(key):
            return
        # Spare a client that was rolled back: its upload is the only evidence by which it can detect the rollback.
        if self.accidents.is_rolled_back(parsed_key.client):
            return
        if lost:
            parent.lose(key)
        else:
            data = parent.read(key)
            if sha256(data) in self._world.masking.plaintexts:  # a masked update
                parent.replace(key, self._world.masking.altered(data))
            else:
                parent.replace(key, answers.altered(data))
        self._world.act(f"an operator restores {key}", _RESTORED_AFTER, partial(self.restore, key))

    def restore(self, key: str) -> None:
        """Restore the content that the parent has judged, or else the original content.

        These differ if the object was replaced before the parent first read it.
        """
        parent = self._world.parent
        digest = self._world.parent.first[key].sha256
        match keys.parse(key):
            case keys.Answer(_, client, round_):
                receipt_key = keys.Receipt(self._name, round_, client)
                if parent.has(receipt_key):
                    update = Receipt.from_bytes(parent.bytes_of(receipt_key), "receipt").update
                    if update is not None:
                        digest = update.sha256
                    else:
                        digest = self._find_rejected_digest(key, str(receipt_key))
            case keys.UnmaskAnswer(_, client, round_):
                outcome_key = keys.Outcome(self._name, round_)
                if parent.has(outcome_key):
                    outcome = Outcome.from_bytes(parent.bytes_of(outcome_key), "outcome")
                    digest = outcome.answers.get(client, digest)
        # `known` has every content that the bucket has ever held, by digest.
        if not parent.has(key) or parent.read(key) != parent.known[digest]:
            parent.replace(key, parent.known[digest])

    def _find_rejected_digest(self, key: str, receipt_key: str) -> str:
        """Return the digest of the content that a receipt's writer saw. If it saw several, the original counts."""
        parent = self._world.parent
        writer = parent.first[receipt_key].by
        original = parent.first[key].sha256
        digests = {sha256(data) for task, seen_key, data in parent.seen if (task, seen_key) == (writer, key)}
        if original in digests or not digests:
            return original
        return min(digests)
