"""Byzantine parties in secure aggregation: clients with invalid shares, and a parent that presents two cohorts.

With its update, a client *deals* secret shares of its masks' seeds: one *sealed* (encrypted) row for each client. The
parent later requests the shares that unmask the sum of a *cohort*, the updates that the round averages.
`ExternalActors` injects these faults into a simulated run (a `World`).
"""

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

# Faults in a masked upload. Those that start with "deals" corrupt its secret shares.
UNREADABLE_FOR_ONE = "deals shares that one client cannot decrypt"
WRONG_COMMITMENT = "deals shares that do not reconstruct the committed secret"
OVERSIZED = "uploads an update far above the norm bound"
UPLOAD_FAULTS = (UNREADABLE_FOR_ONE, "deals shares that no client can decrypt", WRONG_COMMITMENT, OVERSIZED)

# Faults in the answer to a request for shares.
_FORGED_SHARE = "reveals a forged share"
_WRONG_COHORT = "reveals shares for another cohort"
_FALSE_COMPLAINTS = "reports every dealer's shares as invalid"
_MALFORMED_ANSWER = "sends a malformed answer"
_LATE_ANSWER = "reveals its shares late"
_ANSWER_FAULTS = (_FORGED_SHARE, _WRONG_COHORT, _FALSE_COMPLAINTS, _MALFORMED_ANSWER, _LATE_ANSWER)

# The two cohorts that a dishonest parent shows to one client.
SMALLER_FIRST = "a smaller cohort, then the real cohort"
_FORGERIES = (SMALLER_FIRST, "the real cohort, then a cohort without this client")

_LATE = 130.0  # seconds; past the deadline
_RESTORED_AFTER = 60.0  # seconds


def corrupt_shares(masking: Masking, client: str, round_: int, model_sha256: str, update: bytes, kind: str) -> bytes:
    """Return the masked update with its shares corrupted as `kind` describes."""
    arrays = dict(layout.load(update))
    metadata = dict(layout.layout_of(update).metadata)
    party = masking.party(client, round_, model_sha256)
    roster = party.settings.roster
    sealed = arrays["sealed"].copy()
    if kind == WRONG_COMMITMENT:
        commitments = arrays["commit"].copy()
        commitments[0, 0] = 0  # the commitment to the secret that the shares must reconstruct
        # A sealed row is bound to the digest of the masked update and the commitments, so each row needs a new seal.
        # The simulation's seal does not encrypt: the plaintext follows the first SEAL_BYTES bytes.
        body_digest = hashlib.sha256(arrays["masked"].tobytes() + commitments.tobytes()).hexdigest()
        rows = [
            party.seal(other, row[SEAL_BYTES:].tobytes(), body_digest)
            for other, row in zip(roster, sealed, strict=True)
        ]
        arrays["commit"] = commitments
        sealed = np.frombuffer(b"".join(rows), np.uint8).reshape(sealed.shape)
        metadata[BODY] = body_digest
    elif kind == UNREADABLE_FOR_ONE:
        sealed[-1] = 0  # the row for the last client on the roster
    else:
        sealed[:] = 0
    return masking.record_same_plaintext(update, layout.dump(arrays | {"sealed": sealed}, metadata))


class ByzantineParties:
    """Byzantine behaviour between freezing a cohort and computing its mean.

    Attributes:
        invalid_answers: the SHA-256 of each invalid answer, which the parent must not use.
        asked_twice: each (client, round) in which the client was shown a second cohort.
    """

    def __init__(self, world: World) -> None:
        self.invalid_answers: set[str] = set()
        self.asked_twice: set[tuple[str, int]] = set()
        self._planned_forgeries: dict[tuple[str, int], str] = {}
        self._world = world
        self._name = world.settings.name

    def draw_bad_answer(self, client: str, round_: int) -> None:
        """Decide at random whether a client answers the request for its shares with one of `_ANSWER_FAULTS`."""
        world = self._world
        name = f"{client}, asked for its shares in round {round_},"
        fault_probability = world.scenario.behaviour
        kind = world.choices.maybe_choose(name, fault_probability, _ANSWER_FAULTS)
        if kind is not None:
            world.external.by_hand.add((client, round_))  # this answer does not come from the client's own functions
            delay = _LATE if kind == _LATE_ANSWER else 0.0
            world.act(f"{name} {kind}", delay, partial(self._upload_shares, client, round_, kind))

    def draw_forged_request(self, client: str, round_: int) -> None:
        """Decide at random whether the parent asks a client for the shares of two cohorts.

        Both answers together could expose an update.
        """
        world = self._world
        name = f"the parent shows {client} in round {round_}"
        forgery_probability = world.scenario.asking
        kind = world.choices.maybe_choose(name, forgery_probability, _FORGERIES)
        if kind is not None:
            self._planned_forgeries[client, round_] = kind
            if kind == SMALLER_FIRST:
                last_other_client = max(set(world.scenario.clients) - {client})
                self._forge_request(client, round_, all_but=last_other_client)

    def ask_again(self, client: str, round_: int) -> None:
        """Let the parent ask for the second cohort, as soon as the client has answered for the first."""
        kind = self._planned_forgeries.pop((client, round_), None)
        have_faults_ended = self._world.faults.quiet
        if kind is not None and not have_faults_ended:
            self._show_second_cohort(client, round_, kind)

    def _request(self, client: str, round_: int) -> UnmaskRequest:
        key = str(keys.UnmaskRequest(self._name, client, round_))
        return UnmaskRequest.from_bytes(self._world.parent.bytes_of(key), key)

    def _upload_shares(self, client: str, round_: int, kind: str) -> None:
        request = self._request(client, round_)
        honest_answer = answer_for(self._world.masking.party(client, round_, request.model_sha256), request)
        answer = honest_answer
        if kind == _FORGED_SHARE:
            first_dealer, *_ = honest_answer.shares
            forged_shares = honest_answer.shares | {first_dealer: Shares(own="1" * 64, pairs={})}
            answer = honest_answer.model_copy(update={"shares": forged_shares})
        elif kind == _WRONG_COHORT:
            answer = honest_answer.model_copy(update={"cohort_sha256": "0" * 64})
        elif kind == _FALSE_COMPLAINTS:
            # None in place of a dealer's shares is a complaint about that dealer.
            answer = honest_answer.model_copy(update={"shares": dict.fromkeys(honest_answer.shares)})
        data = b"no answer at all" if kind == _MALFORMED_ANSWER else answer.to_bytes()
        # A late answer has correct shares, and the parent cannot tell a false complaint from a true one.
        if kind not in (_LATE_ANSWER, _FALSE_COMPLAINTS):
            self.invalid_answers.add(sha256(data))
        self._world.external.upload(str(keys.UnmaskAnswer(self._name, client, round_)), data)

    def _show_second_cohort(self, client: str, round_: int, kind: str) -> None:
        world = self._world
        cohort_note_key = str(keys.Unmasked(self._name, round_))
        answer_key = str(keys.UnmaskAnswer(self._name, client, round_))
        if world.states[client].has(cohort_note_key):
            # Remove the client's note of the cohort that it answered for, so that it must rely on its ledger.
            world.states[client].lose(cohort_note_key)
        if kind == SMALLER_FIRST:
            world.external.restore(str(keys.UnmaskRequest(self._name, client, round_)))
        else:
            self._forge_request(client, round_, all_but=client)
        # Hide the first answer for a while, so that the request looks unanswered to the client.
        world.parent.lose(answer_key)
        world.act(f"{answer_key} is restored", _RESTORED_AFTER, partial(world.external.restore, answer_key))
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
        self._world.act(f"{key} is restored", _RESTORED_AFTER, partial(self._world.external.restore, key))
