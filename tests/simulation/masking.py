"""Secure aggregation in a schedule: the true masks, and a note of what is under them."""

import json
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from hashlib import sha256
from unittest.mock import patch

import numpy as np
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from numpy.typing import NDArray

from fedbucket.client.masking import party as parties
from fedbucket.client.masking import unmasking
from fedbucket.client.masking.party import Party
from fedbucket.client.masking.upload import masked_file
from fedbucket.protocol.masking.binding import Binding
from fedbucket.protocol.masking.numbers import SEAL_BYTES, fixed_point_of, largest_sum, weight_of
from fedbucket.protocol.masking.shamir import RandomBytes
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.weights import layout
from tests.simulation.scheduler import Scheduler
from tests.support.federations.arithmetic import Arrays
from tests.support.federations.masked import key_of

Difference = Mapping[str, NDArray[np.float64]]


@dataclass(frozen=True)
class Masked:
    """What an update was before it was masked.

    Attributes:
        at: the step in which it was masked.
        difference: what went under the masks, with its noise.
        steps: the same by tensor, times the client's weight, in whole steps.
        by_hand: whether another tool made it.
    """

    client: str
    round: int
    at: int
    difference: Difference
    steps: Mapping[str, NDArray[np.int64]]
    by_hand: bool = False


class Masking:
    """The masked updates of one schedule.

    Args:
        seed: of all secrets.

    Attributes:
        made: by the SHA-256 of their files.
        random_bytes: what secrets are made of.
    """

    def __init__(self, settings: FederationSettings, scheduler: Scheduler, seed: int) -> None:
        self.made: dict[str, Masked] = {}
        self.random_bytes: RandomBytes = np.random.default_rng([seed, 1]).bytes
        self._settings = settings
        self._scheduler = scheduler

    @contextmanager
    def noted(self) -> Iterator[None]:
        """Note, within the context, whatever clients mask."""
        with ExitStack() as stack:
            stack.enter_context(patch.object(unmasking, "masked_file", self._masked_file))
            stack.enter_context(patch.object(parties, "_SEAL", Seal()))
            yield

    def party(self, client: str, round_: int, model_sha256: str) -> Party:
        """Return a client as its functions see it."""
        return Party(self._settings, client, key_of(client), Binding(self._settings.sha256, round_, model_sha256))

    def upload(self, client: str, round_: int, model: bytes, difference: Difference) -> bytes:
        """Return a masked update that another tool made."""
        metadata = {"federation": self._settings.name, "round": str(round_), "client": client}
        agreed = self._settings.guarantee
        if agreed is not None:
            said = {name: getattr(agreed, name) for name in ("mechanism", "unit", "adjacency", "clip_norm")}
            metadata["privacy"] = json.dumps(said)
        party = self.party(client, round_, sha256(model).hexdigest())
        made = self._masked_file(party, self.random_bytes, difference, model, metadata)
        digest = sha256(made).hexdigest()
        self.made[digest] = replace(self.made[digest], by_hand=True)
        return made

    def altered(self, data: bytes) -> bytes:
        """Return another sound update under the masks of `data`: one step more everywhere."""
        arrays = layout.load(data)
        before = self.made[sha256(data).hexdigest()]
        arrays["masked"] = arrays["masked"] + arrays["masked"].dtype.type(1)
        found = layout.dump(arrays, layout.layout_of(data).metadata)
        more = {name: steps + 1 for name, steps in before.steps.items()}
        self.made[sha256(found).hexdigest()] = replace(before, steps=more)
        return found

    def same_words(self, data: bytes, other: bytes) -> bytes:
        """Return `other`, a masked update with the words of `data`."""
        self.made[sha256(other).hexdigest()] = self.made[sha256(data).hexdigest()]
        return other

    def mean(self, members: list[str], model: Arrays) -> Arrays | None:
        """Return the mean of updates, from what is under their masks; None if honest clients cannot have made it.

        Args:
            members: the SHA-256 of their files.
        """
        summed = [self.made[member] for member in members]
        examples = [entry.examples for each in summed if (entry := self._settings.entry(each.client))]
        step = fixed_point_of(self._settings).step
        weight = sum(weight_of(self._settings, each) for each in examples)
        totals = {name: sum(each.steps[name] for each in summed) for name in summed[0].steps}
        length = step * np.linalg.norm(np.concatenate([np.ravel(total) for total in totals.values()]).astype(float))
        if length > largest_sum(self._settings, examples, sum(np.size(total) for total in totals.values())):
            return None
        moved = {name: np.asarray(total, np.float64) * (step / weight) for name, total in totals.items()}
        return dict(model) | {name: (moved[name] + model[name]).astype(model[name].dtype) for name in moved}

    def _masked_file(
        self, party: Party, random_bytes: RandomBytes, difference: Difference, model: bytes, metadata: Mapping[str, str]
    ) -> bytes:
        made = masked_file(party, random_bytes, difference, model, metadata)
        entry = party.settings.entry(party.client)
        settings = party.settings
        assert entry is not None
        scale = 1 if settings.guarantee else weight_of(settings, entry.examples)
        step = fixed_point_of(settings).step
        steps = {name: np.floor(array * (scale / step) + 0.5).astype(np.int64) for name, array in difference.items()}
        masked = Masked(party.client, party.binding.round, self._scheduler.step, difference, steps)
        self.made[sha256(made).hexdigest()] = masked
        return made


class Seal:
    """Stands in for HPKE, which draws randomness of its own: then a seed would not be the same schedule again.

    It hides nothing, and is as strict: who has another key, or expects other circumstances, opens nothing.
    """

    def encrypt(self, row: bytes, key: X25519PublicKey, info: bytes) -> bytes:
        """Return `row` after a proof of whom and what it is for."""
        proof = sha256(key.public_bytes_raw() + info + row).digest()
        return proof.ljust(SEAL_BYTES, b"\0") + row

    def decrypt(self, sealed: bytes, key: X25519PrivateKey, info: bytes) -> bytes:
        """Return the row; raises InvalidTag if it is for another key or purpose."""
        row = sealed[SEAL_BYTES:]
        if self.encrypt(row, key.public_key(), info) != sealed:
            raise InvalidTag
        return row
