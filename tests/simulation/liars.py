"""Byzantine parties in secure aggregation: clients with invalid shares, and a parent that presents two cohorts."""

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
_FORGERIES = (SMALLER_FIRST, "one without itself as well")
_LATE = 130.0  # seconds; past the deadline
_RESTORED_AFTER = 60.0  # seconds


def corrupt_shares(masking: Masking, client: str, round_: int, model_sha256: str, update: bytes, kind: str) -> bytes:
    """Return the masked update with its shares corrupted as `kind` describes."""
    arrays = dict(layout.load(update))
    metadata = dict(layout.layout_of(update).metadata)
    party = masking.party(client, round_, model_sha256)
    roster = party.settings.roster
    sealed = arrays["sealed"].copy()
    if kind == NO_SECRET:
        commitments = arrays["commit"].copy()
        commitments[0, 0] = 0  # the commitment to the secret that the shares must reconstruct
        body = hashlib.sha256(arrays["masked"].tobytes() + commitments.tobytes()).hexdigest()
        rows = [party.seal(other, row[SEAL_BYTES:].tobytes(), body) for other, row in zip(roster, sealed, strict=True)]
        arrays["commit"] = commitments
        sealed = np.frombuffer(b"".join(rows), np.uint8).reshape(sealed.shape)
        metadata[BODY] = body
    elif kind == FOR_ONE:
        sealed[-1] = 0
    else:
        sealed[:] = 0
    return masking.same_words(update, layout.dump(arrays | {"sealed": sealed}, metadata))


class Liars:
    """Byzantine behaviour between freezing a cohort and computing its mean.

    Attributes:
        lies: the SHA-256 of answers that must not count.
        asked_twice: (client, round) of those that were shown a second cohort.
    """

    def __init__(self, world: World) -> None:
        self.lies: set[str] = set()
        self.asked_twice: set[tuple[str, int]] = set()
        self._planned_forgeries: dict[tuple[str, int], str] = {}
        self._world = world
        self._name = world.settings.name

    def draw_bad_answer(self, client: str, round_: int) -> None:
        """Let a client that is asked for its shares answer with another tool."""
        world = self._world
        name = f"{client}, asked for its shares in round {round_},"
        kind = world.choices.departure(name, world.scenario.behaviour, GIVERS)
        if kind is not None:
            world.others.by_hand.add((client, round_))
            late = _LATE if "late" in kind else 0.0
            world.act(f"{name} {kind}", late, partial(self._upload_shares, client, round_, kind))

    def draw_forged_request(self, client: str, round_: int) -> None:
        """Let the parent ask a client for the masks of two cohorts, by which it could read single updates."""
        world = self._world
        name = f"the parent shows {client} in round {round_}"
        kind = world.choices.departure(name, world.scenario.asking, _FORGERIES)
        if kind is not None:
            self._planned_forgeries[client, round_] = kind
            if kind == SMALLER_FIRST:
                self._forge_request(client, round_, all_but=max(set(world.scenario.clients) - {client}))

    def ask_again(self, client: str, round_: int) -> None:
        """Let the parent ask for the second cohort, as soon as the client has answered for the first."""
        kind = self._planned_forgeries.pop((client, round_), None)
        if kind is not None and not self._world.faults.quiet:
            self._ask_again(client, round_, kind)

    def _request(self, client: str, round_: int) -> UnmaskRequest:
        key = str(keys.UnmaskRequest(self._name, client, round_))
        return UnmaskRequest.from_bytes(self._world.parent.bytes_of(key), key)

    def _upload_shares(self, client: str, round_: int, kind: str) -> None:
        request = self._request(client, round_)
        honest_answer = answer_for(self._world.masking.party(client, round_, request.model_sha256), request)
        answer = honest_answer
        if "not dealt" in kind:
            first_dealer, *_ = honest_answer.shares
            forged_shares = honest_answer.shares | {first_dealer: Shares(own="1" * 64, pairs={})}
            answer = honest_answer.model_copy(update={"shares": forged_shares})
        elif "another cohort" in kind:
            answer = honest_answer.model_copy(update={"cohort_sha256": "0" * 64})
        elif "complains" in kind:
            answer = honest_answer.model_copy(update={"shares": dict.fromkeys(honest_answer.shares)})
        data = b"no answer at all" if "rubbish" in kind else answer.to_bytes()
        if not ("late" in kind or "complains" in kind):
            self.lies.add(sha256(data))
        self._world.others.upload(str(keys.UnmaskAnswer(self._name, client, round_)), data)

    def _ask_again(self, client: str, round_: int, kind: str) -> None:
        world = self._world
        note = str(keys.Unmasked(self._name, round_))
        answer = str(keys.UnmaskAnswer(self._name, client, round_))
        if world.states[client].has(note):
            world.states[client].lose(note)  # the ledger still records the cohort
        if kind == SMALLER_FIRST:
            world.others.restore(str(keys.UnmaskRequest(self._name, client, round_)))
        else:
            self._forge_request(client, round_, all_but=client)
        world.parent.lose(answer)
        world.act(f"{answer} is put back", _RESTORED_AFTER, partial(world.others.restore, answer))
        if client in world.inboxes:
            ticket = str(keys.UnmaskTicket(self._name, round_))
            world.deliver(ObjectCreated(f"inbox of {client}", ticket, f"{ticket} again"), 0.0)

    def _forge_request(self, client: str, round_: int, all_but: str) -> None:
        """Replace a client's request by one that omits the member `all_but`."""
        request = self._request(client, round_)
        key = str(keys.UnmaskRequest(self._name, client, round_))
        members = tuple(member for member in request.members if member.client != all_but)
        self.asked_twice.add((client, round_))
        self._world.parent.replace(key, request.model_copy(update={"members": members}).to_bytes())
        self._world.act(f"{key} is put back", _RESTORED_AFTER, partial(self._world.others.restore, key))
