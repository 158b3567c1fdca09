"""Build a masked update: words that look uniformly random, and the shares that remove its masks from a sum."""

import hashlib
from collections.abc import Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

from fedbucket.client.masking.party import Party
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.kinds import planned_round
from fedbucket.protocol.masking.numbers import (
    BODY,
    SECRET_BYTES,
    SHARE_BYTES,
    FixedPoint,
    fixed_point_of,
    sum_fixed_point,
    threshold,
    weight_of,
)
from fedbucket.protocol.masking.shamir import RandomBytes, split
from fedbucket.protocol.masking.streams import OWN, PAIR, Words, add_mask
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.sums import SUM
from fedbucket.protocol.weights import layout

_BLOCK = 2**16  # elements: 512 KiB of float64, which stay in a core's second-level cache


def masked_file(
    party: Party,
    random_bytes: RandomBytes,
    difference: Mapping[str, NDArray[np.float64]],
    model: bytes,
    metadata: Mapping[str, str],
) -> bytes:
    """Return the weight file to upload: the masked x_i, with the client's sealed shares and commitments.

    Args:
        difference: by tensor, n_i·u_i plus the client's share of the noise, or u_i without DP. Omitted tensors are
            unchanged.
        model: the round's global model, a safetensors file.

    Raises:
        TaskError: a value is too large to be summed.
    """
    settings = party.settings
    planned = planned_round(settings, party.binding.round)
    if planned:
        words = _words(settings, sum_fixed_point(settings, planned), difference, 1, {SUM: planned.size})
    else:
        if settings.guarantee:
            scale = 1
        else:
            scale = weight_of(settings, settings.declared(party.client).examples)
        ordered = layout.written_order(layout.layout_of(model))
        counts = {tensor.name: tensor.count for tensor in ordered if tensor.floating}
        words = _words(settings, fixed_point_of(settings), difference, scale, counts)
    own = int.from_bytes(random_bytes(SECRET_BYTES))
    roster = party.settings.roster
    place = party.settings.roster.index(party.client)
    pairs = [0 if client == party.client else party.pair_secret(client) for client in roster]
    add_mask(words, OWN, own, 0, +1)
    for other, secret in enumerate(pairs):
        if other != place:
            add_mask(words, PAIR, secret, 0, +1 if place < other else -1)
    rows, commitments = deal(party, [own, *pairs], random_bytes)
    body = hashlib.sha256(words.data)
    body.update(commitments.data)
    sealed = [party.seal(client, row, body.hexdigest()) for client, row in zip(roster, rows, strict=True)]
    tensors = {
        "masked": words,
        "commit": commitments,
        "sealed": np.frombuffer(b"".join(sealed), np.uint8).reshape(len(roster), -1),
    }
    return layout.dump(tensors, {**metadata, BODY: body.hexdigest()})


def _words(
    settings: FederationSettings,
    numbers: FixedPoint,
    difference: Mapping[str, NDArray[np.float64]],
    scale: int,
    counts: Mapping[str, int],
) -> Words:
    """Return x_i as integer multiples of the step. `counts` gives each tensor's size, in the order of the words."""
    words = np.zeros(sum(counts.values()), numbers.unsigned)
    largest = 2.0**62 / len(settings.client)
    start = 0
    for name, count in counts.items():
        if name in difference:
            moved = difference[name].reshape(-1)
        else:
            moved = np.empty(0)
        for first in range(0, len(moved), _BLOCK):  # in blocks, to avoid model-sized temporaries
            steps = np.floor(moved[first : first + _BLOCK] * (scale / numbers.step) + 0.5)
            if not np.abs(steps).max() < largest:  # a NaN fails every comparison
                raise TaskError(f"tensor {name!r}: training produced weights that are not finite or too large")
            words[start + first : start + first + len(steps)] = steps.astype(np.int64).astype(numbers.unsigned)
        start += count
    return words


def deal(party: Party, secrets: Sequence[int], random_bytes: RandomBytes) -> tuple[list[bytes], NDArray[np.uint8]]:
    """Return each client's row of shares, and the commitments to all shares and secrets.

    Args:
        secrets: the seed b of the own mask, then the pair secret with each client on the roster (0 for the client
            itself).
    """
    clients = len(party.settings.client)
    own = party.settings.roster.index(party.client) + 1
    commitments = np.zeros((clients + 1, clients + 1, 32), np.uint8)
    rows = [bytearray() for _ in range(clients)]
    for number, secret in enumerate(secrets):
        if number == own:
            shares = [bytes(SHARE_BYTES)] * clients
        else:
            parts = split(secret, threshold(party.settings), clients, random_bytes)
            shares = [part.to_bytes(SHARE_BYTES) for part in parts]
            for place, value in enumerate([secret.to_bytes(SHARE_BYTES), *shares]):
                hashed = party.binding.commitment(party.client, number, place, value)
                commitments[number, place] = np.frombuffer(hashed, np.uint8)
        for row, share in zip(rows, shares, strict=True):
            row += share
    return [bytes(row) for row in rows], commitments
