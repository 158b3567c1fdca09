"""Who lies in secure aggregation: clients that deal or give away what is no share, and a parent that asks twice."""

from __future__ import annotations

import hashlib
from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from fedbucket.client.masking.answer import answer_for
from fedbucket.protocol import keys
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.masking.numbers import BODY, SEAL_BYTES
from fedbucket.protocol.records import Shares, UnmaskRequest
from fedbucket.protocol.triggers.events import ObjectCreated
from fedbucket.protocol.weights import layout

if TYPE_CHECKING:
    from tests.simulation.masking import Masking
    from tests.simulation.world import World

FOR_ONE = "deals what one client cannot open"
NO_SECRET = "deals shares of no secret"
SPOILED = "uploads what spoils the sum"
DEALERS = (FOR_ONE, "deals what nobody can open", NO_SECRET, SPOILED)
GIVERS = (
    "gives a share that was not dealt",
    "gives shares for another cohort",
    "complains of everybody",
    "gives rubbish",
    "gives its shares late",
)
SMALLER_FIRST = "a smaller cohort first"
_ASKINGS = (SMALLER_FIRST, "one without itself as well")
_LATE, _RESTORED_AFTER = 130.0, 60.0  # seconds; the one is past the deadline


def dealt(masking: Masking, client: str, round_: int, model_sha256: str, update: bytes, kind: str) -> bytes:
    """Return a masked update with the same words, whose shares are as `kind` says."""
    arrays = dict(layout.load(update))
    metadata = dict(layout.layout_of(update).metadata)
    party = masking.party(client, round_, model_sha256)
    roster = party.settings.roster
    sealed = arrays["sealed"].copy()
    if kind == NO_SECRET:
        commitments = arrays["commit"].copy()
        commitments[0, 0] = 0  # to the secret that all shares are to give
        body = hashlib.sha256(arrays["masked"].tobytes() + commitments.tobytes()).hexdigest()
        rows = [party.seal(other, row[SEAL_BYTES:].tobytes(), body) for other, row in zip(roster, sealed, strict=True)]
        arrays["commit"], sealed = commitments, np.frombuffer(b"".join(rows), np.uint8).reshape(sealed.shape)
        metadata[BODY] = body
    else:
        sealed[-1 if kind == FOR_ONE else slice(None)] = 0
    return masking.same_words(update, layout.dump(arrays | {"sealed": sealed}, metadata))


class Liars:
    """Whoever lies between the freezing of a cohort and its mean.

    Attributes:
        lies: the SHA-256 of answers that must not count.
        asked_twice: (client, round) of those that were shown a second cohort.
    """

    def __init__(self, world: World) -> None:
        self.lies: set[str] = set()
        self.asked_twice: set[tuple[str, int]] = set()
        self._askings: dict[tuple[str, int], str] = {}
        self._world = world
        self._name = world.settings.name

    def tempt_giver(self, client: str, round_: int) -> None:
        """Let a client that is asked for its shares answer with another tool."""
        world = self._world
        name = f"{client}, asked for its shares in round {round_},"
        kind = world.choices.departure(name, world.scenario.behaviour, GIVERS)
        if kind is not None:
            world.others.by_hand.add((client, round_))
            late = _LATE if "late" in kind else 0.0
            world.act(f"{name} {kind}", late, partial(self._give, client, round_, kind))

    def tempt_parent(self, client: str, round_: int) -> None:
        """Let the parent ask a client for the masks of two cohorts, by which it could read single updates."""
        world = self._world
        name = f"the parent shows {client} in round {round_}"
        kind = world.choices.departure(name, world.scenario.asking, _ASKINGS)
        if kind is not None:
            self._askings[client, round_] = kind
            if kind == SMALLER_FIRST:
                self._show(client, round_, all_but=max(set(world.scenario.clients) - {client}))

    def ask_again(self, client: str, round_: int) -> None:
        """Let the parent ask for the second cohort, as soon as the client has answered for the first."""
        kind = self._askings.pop((client, round_), None)
        if kind is not None and not self._world.faults.quiet:
            self._ask_again(client, round_, kind)

    def _request(self, client: str, round_: int) -> UnmaskRequest:
        key = str(keys.UnmaskRequest(self._name, client, round_))
        return UnmaskRequest.from_bytes(self._world.parent.bytes_of(key), key)

    def _give(self, client: str, round_: int, kind: str) -> None:
        request = self._request(client, round_)
        true = answer_for(self._world.masking.party(client, round_, request.model_sha256), request)
        said = true
        if "not dealt" in kind:
            first, *_ = true.shares
            said = true.model_copy(update={"shares": true.shares | {first: Shares(own="1" * 64, pairs={})}})
        elif "another cohort" in kind:
            said = true.model_copy(update={"cohort_sha256": "0" * 64})
        elif "complains" in kind:
            said = true.model_copy(update={"shares": dict.fromkeys(true.shares)})
        data = b"no answer at all" if "rubbish" in kind else said.to_bytes()
        if not ("late" in kind or "complains" in kind):
            self.lies.add(sha256(data))
        self._world.others.upload(str(keys.UnmaskAnswer(self._name, client, round_)), data)

    def _ask_again(self, client: str, round_: int, kind: str) -> None:
        world = self._world
        note = str(keys.Unmasked(self._name, round_))
        answer = str(keys.UnmaskAnswer(self._name, client, round_))
        if world.states[client].has(note):
            world.states[client].lose(note)  # by accident; the account has it as well
        if kind == SMALLER_FIRST:
            world.others.restore(str(keys.UnmaskRequest(self._name, client, round_)))
        else:
            self._show(client, round_, all_but=client)
        world.parent.lose(answer)
        world.act(f"{answer} is put back", _RESTORED_AFTER, partial(world.others.restore, answer))
        if client in world.inboxes:
            ticket = str(keys.UnmaskTicket(self._name, round_))
            world.deliver(ObjectCreated(f"inbox of {client}", ticket, f"{ticket} again"), 0.0)

    def _show(self, client: str, round_: int, all_but: str) -> None:
        """Show a client another cohort than was frozen."""
        first = self._request(client, round_)
        key = str(keys.UnmaskRequest(self._name, client, round_))
        members = tuple(member for member in first.members if member.client != all_but)
        self.asked_twice.add((client, round_))
        self._world.parent.replace(key, first.model_copy(update={"members": members}).to_bytes())
        self._world.act(f"{key} is put back", _RESTORED_AFTER, partial(self._world.others.restore, key))
