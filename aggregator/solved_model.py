"""Compute a table study's next global model for `next_model`: add up the clients' sums, and take one learning step.

The total is identical to the byte on every machine, and the model's metadata holds the total's digest. The step solves
linear systems, whose last digits differ between LAPACK builds, so a recomputed model is compared within `TOLERANCE`.
The round's summary does not depend on the step. If two concurrent calls aggregate a round, the summary that one call
stores therefore also fits the model that the other call stores.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.aggregator.strategies.decision import Inputs
from fedbucket.aggregator.strategies.stripes import Out, discard
from fedbucket.protocol.absences import ABSENCES, Absences, purpose_of
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import SumNormExceeded
from fedbucket.protocol.kinds import find_kind
from fedbucket.protocol.masking.numbers import client_noise_sd, max_sum_round_norm, sum_fixed_point
from fedbucket.protocol.model_file import PRIVACY, SUM_DIGEST, TABLE, model_file
from fedbucket.protocol.outsiders import LARGEST_SITE, OUTSIDERS, parse_outsiders
from fedbucket.protocol.records import Summary
from fedbucket.protocol.settings.retired import list_retired
from fedbucket.protocol.sums import SUM, State, SumRound, Total
from fedbucket.protocol.weights import layout
from fedbucket.protocol.weights.file import Piece, WeightFile, read_all

TOLERANCE = 1e-6  # relative to an element's magnitude plus the median nonzero magnitude in its tensor
_ABSOLUTE_TOLERANCE = 1e-9  # for a tensor that is zero apart from rounding
_CARRIED = (TABLE, PRIVACY, OUTSIDERS, LARGEST_SITE)  # the metadata that every model takes from model 0


@dataclass(frozen=True)
class SolvedModel:
    """The next global model's file and the round's summary, with the interface of `NextModel`."""

    data: bytes
    round_summary: Summary
    state_header: None = None  # the learner's state is part of the model

    @property
    def size(self) -> int:
        """The size of the model's file, in bytes."""
        return len(self.data)

    def write(self, out: Out, workers: int, state_out: Out = discard) -> None:
        """Pass the model's file to `out`. The other arguments exist only to match `NextModel.write`."""
        out(self.data)

    def summary(self, *_: Any) -> Summary:
        """Return the round's summary."""
        return self.round_summary

    def digests(self, workers: int) -> tuple[str, None, None]:
        """Return the model's SHA-256. The optimizer state's digest and the model's change are always None."""
        return sha256(self.data), None, None

    def is_close(self, stored: WeightFile) -> bool:
        """Return whether a stored model has the same header, and values within `TOLERANCE`.

        The header holds the digest of the round's total, so the totals must be exactly equal.
        """
        if stored.layout != layout.layout_of(self.data):
            return False
        stored_state = _read_state(stored)
        solved_state = layout.load(self.data)
        return all(_is_close(stored_state[name], tensor) for name, tensor in solved_state.items())


def add_sums(inputs: Inputs, round_: int) -> Total | None:
    """Return the total of the sums that the round accepted; None for a void round.

    Raises:
        SumNormExceeded: the norm of a masked total exceeds what honest clients can produce.
    """
    if not inputs.members:  # the members are the clients whose sums the round accepted
        return None
    settings = inputs.settings
    sum_round = find_kind(inputs.settings).plan[round_]
    declared_row_counts = [member.record.num_examples for member in inputs.members]
    noise_sd_per_client = client_noise_sd(settings, sum_round)

    totals_by_client = {}
    if inputs.masks is None:  # without secure aggregation, each client's sum can be read
        values = np.zeros(sum_round.size)
        for member in inputs.members:
            client_sum = read_all(member.file, [Piece(SUM, 0, sum_round.size)])
            values += client_sum
            if settings.table is not None and settings.table.per_site:
                totals_by_client[member.record.client] = Total(client_sum.astype(np.float64), noise_sd_per_client)
    else:
        values = _unmask(inputs, sum_round)
        # The limit follows from the declared number of rows. `declared_part` omits the elements which that number does
        # not bound, such as the counts of the rows that the study leaves out.
        norm = math.sqrt(float(np.square(values[sum_round.declared_part]).sum()))
        limit = max_sum_round_norm(settings, sum_round, declared_row_counts)
        if norm > limit:
            raise SumNormExceeded(f"the total has an L2 norm of {norm:.6g}, expected at most {limit:.6g}")

    noise_sd = noise_sd_per_client * math.sqrt(len(inputs.members))
    outsiders = parse_outsiders(inputs.model.layout.metadata)
    starters = [entry for entry in settings.client if entry.id not in outsiders]
    present_share_of_rows = sum(declared_row_counts) / sum(entry.examples for entry in starters)
    present = {member.record.client for member in inputs.members}
    absent = sorted({entry.id for entry in starters} - present)
    largest_site = inputs.model.layout.metadata.get(LARGEST_SITE)
    return Total(values, noise_sd, present_share_of_rows, totals_by_client, tuple(absent), outsiders, largest_site)


def solve(inputs: Inputs, total: Total | None, summary: Summary, metadata: Mapping[str, str]) -> SolvedModel:
    """Return the model that follows from the round's total."""
    state = _read_state(inputs.model)
    is_retired_stop = total is None and list_retired(inputs.settings)  # a stop ends such a study with its last model
    if not is_retired_stop:
        state = find_kind(inputs.settings).advance(summary.round, state, total)

    # Carry over the schema and privacy statement of model 0. Otherwise, a version that words the statement differently
    # would recompute other bytes, and verification would fail.
    new_metadata = {name: text for name, text in inputs.model.layout.metadata.items() if name in _CARRIED}
    new_metadata.update(metadata)
    if total:
        new_metadata[SUM_DIGEST] = sha256(total.values.astype("<f8").tobytes())
    if inputs.settings.table is not None and inputs.settings.table.method > 1:  # older studies record no absences
        new_metadata[ABSENCES] = _add_absences(inputs, summary).to_bytes().decode()
    return SolvedModel(model_file(inputs.settings, state, new_metadata), summary)


def _add_absences(inputs: Inputs, summary: Summary) -> Absences:
    """Return the previous model's counts of missed rounds, with this round added."""
    absences_json = inputs.model.layout.metadata.get(ABSENCES)
    if absences_json:
        absences = Absences.from_bytes(absences_json.encode(), inputs.model.key)
    else:
        absences = Absences()
    purpose = purpose_of(find_kind(inputs.settings).plan, summary.round)
    starters = set(inputs.settings.roster).difference(parse_outsiders(inputs.model.layout.metadata))
    return absences.after_round(purpose, sorted(starters), summary.averaged)


def _unmask(inputs: Inputs, sum_round: SumRound) -> NDArray[np.float64]:
    """Add up the masked integers, subtract the masks that did not cancel, and convert the total to floats."""
    from fedbucket.protocol.masking.streams import add_mask  # needs cryptography, which only masked federations install

    fixed_point = sum_fixed_point(inputs.settings, sum_round)
    integer_total = np.zeros(sum_round.size, fixed_point.unsigned)
    for file in inputs.files:
        (masked,) = file.read([Piece("masked", 0, sum_round.size)])
        integer_total += masked
    for mask in inputs.masks or ():
        add_mask(integer_total, mask.kind, mask.secret, first=0, sign=-mask.sign)
    # The unsigned additions wrap around. Read as signed integers, the result is the total in multiples of the step.
    return integer_total.view(fixed_point.signed).astype(np.float64) * fixed_point.step


def _read_state(model: WeightFile) -> State:
    data = bytearray(model.layout.size)
    model.store.read_into(model.key, 0, memoryview(data), model.version)
    return layout.load(bytes(data))


def _is_close(actual: NDArray[np.float64], expected: NDArray[np.float64]) -> bool:
    magnitudes = np.abs(expected[expected != 0])
    typical = float(np.median(magnitudes)) if magnitudes.size else 0.0
    return bool(np.allclose(actual, expected, rtol=TOLERANCE, atol=TOLERANCE * typical + _ABSOLUTE_TOLERANCE))
