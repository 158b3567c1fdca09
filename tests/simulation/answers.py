"""Answers that a client uploads with another tool: valid, late, contradictory or malformed.

An answer is a client's update for a round, or its withdrawal from that round. `ExternalActors` writes these files
straight into the simulated parent bucket, as a person could do without fedbucket.
"""

from collections.abc import Iterator

import numpy as np

from fedbucket.protocol import keys
from fedbucket.protocol.documents import Document
from fedbucket.protocol.records import Ticket, Withdrawal
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.weights import layout
from tests.support.federations.arithmetic import trained_weights, update_file

# The wording matters: `files` chooses what to upload, and when, from how each description starts and ends.
KINDS = (
    "withdraws",
    "uploads with another tool",
    "uploads with another tool, late",
    "uploads, then withdraws",
    "withdraws, then uploads",
    "withdraws, late",
    "sends an empty file",
    "sends a file that is not safetensors",
    "sends NaN",
    "sends tensors of the wrong shape",
    "sends the update of another round",
    "sends half a file",
    "sends a malformed file, late",
)
_LATE = 130.0  # seconds; past the deadline
_SECOND_ANSWER_DELAY = 2.0  # seconds


def files(
    settings: FederationSettings, client: str, round_: int, model: bytes, kind: str, masked: bytes | None = None
) -> Iterator[tuple[float, bool, bytes]]:
    """Yield (delay in seconds, whether it is a withdrawal, content) for each upload of a `kind` of answer.

    Args:
        masked: with secure aggregation, the file that takes the place of the valid update.
    """
    withdrawal = Withdrawal(federation=settings.name, round=round_, client=client).to_bytes()
    # The weights depend on the name, so these differ from the weights that the client's own training gives.
    weights = trained_weights(layout.load(model), f"{client} by hand", round_)
    update = masked or update_file(weights, client, round_)
    nan_weights = {name: array * np.float32("nan") for name, array in weights.items()}
    misshapen_weights = {name: array.reshape(-1)[:2] for name, array in weights.items()}
    malformed_files = {
        "sends an empty file": b"",
        "sends a file that is not safetensors": b"not at all a weight file",
        "sends NaN": update_file(nan_weights, client, round_),
        "sends tensors of the wrong shape": update_file(misshapen_weights, client, round_),
        "sends the update of another round": update_file(weights, client, round_ + 1),
        "sends half a file": update[: len(update) // 2],
        "sends a malformed file, late": b"late, and rubbish",
    }

    delay = _LATE if kind.endswith("late") else 0.0
    if kind.startswith("withdraws"):
        yield delay, True, withdrawal
    if kind.startswith(("uploads", "deals")):  # the kinds that start with "deals" are in `liars.UPLOAD_FAULTS`
        yield delay, False, update
    if kind.endswith("then uploads"):
        yield _SECOND_ANSWER_DELAY, False, update
    if kind.endswith("then withdraws"):
        yield _SECOND_ANSWER_DELAY, True, withdrawal
    if kind.startswith("sends"):
        yield delay, False, malformed_files[kind]


def altered(data: bytes) -> bytes:
    """Return an altered copy of a file. The copy of a valid update is a valid update too."""
    try:
        metadata = layout.layout_of(data).metadata
        originals = layout.load(data)
        arrays = {name: array + array.dtype.type(1) for name, array in originals.items()}
    except Exception:  # noqa: BLE001 - the file is malformed on purpose
        return data + b"!"
    return layout.dump(arrays, metadata)


def forge_ticket(settings: FederationSettings, round_: int) -> bytes:
    """Return a ticket with a wrong digest for the round's model."""
    ticket: Document = Ticket(
        federation=settings.name,
        round=round_,
        model=str(keys.Model(settings.name, round_)),
        sha256="0" * 64,
        settings_sha256=settings.sha256,
        last=None,
    )
    return ticket.to_bytes()
