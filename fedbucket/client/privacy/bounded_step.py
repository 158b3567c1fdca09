"""Turn a site's sum of clipped gradients into the update of a one-step round, before noise.

With self-tuning, a sum also has a *tally* of the gradients' norms, under the name `TALLY`. The tally holds the figures
of both phases (`protocol.clipping`), so the code that sums need not know the phase. Only one phase's part is uploaded.
If the round asks about layers' inputs, the sum has their statistics under the name `INPUTS` (`input_statistics`).
"""

from collections.abc import Mapping

import numpy as np
from numpy.typing import NDArray

from fedbucket.client.privacy.disposable import take_tensors
from fedbucket.client.privacy.secret_slots import rounding_margin
from fedbucket.client.threads import scale_in_place
from fedbucket.protocol.clipping import (
    BIN_EXPONENTS,
    CENTRED_GRADIENT_WEIGHT,
    CENTRES_WEIGHT,
    GRADIENT_WEIGHT,
    STATISTICS,
    STATISTICS_SIZE,
    STATISTICS_WEIGHT,
    Clipping,
)

TALLY = STATISTICS  # no model has a tensor of this name
INPUTS = ".inputs"
_STEP_STATISTICS = 2
TALLY_SIZE = _STEP_STATISTICS + len(BIN_EXPONENTS)
# A comparison is exact, whereas a vectorised logarithm could round a norm according to its position among the others.
BIN_EDGES = 2.0 ** (np.array(BIN_EXPONENTS[:-1]) + 0.5)

Values = NDArray[np.float64]


def tally_norms(norms: Values, clip_norm: float) -> Values:
    """Return the number of clipped examples, the others' summed norms in units of `clip_norm`, and the histogram.

    Args:
        norms: the examples' gradient norms, without empty slots. A norm that is not finite adds nothing.
    """
    norms = norms[np.isfinite(norms)]
    is_clipped = norms > clip_norm
    unclipped_mass = norms[~is_clipped].sum() / clip_norm
    histogram = np.bincount(np.searchsorted(BIN_EDGES, norms), minlength=len(BIN_EXPONENTS))
    return np.concatenate([[is_clipped.sum(), unclipped_mass], histogram])


@np.errstate(under="ignore")  # a script's np.seterr must not turn an underflow into a failure
def build_step(sums: Mapping[str, Values], clipping: Clipping, rate: float, slots: int) -> dict[str, Values]:
    """Return the update by tensor. One example adds a vector of norm at most `rate` times `privacy.clip_norm`.

    Args:
        sums: the sums of the clipped gradients by tensor and, with self-tuning, the tally. A `Disposable` is used up.
        rate: the learning rate, divided by the expected number of examples.
        slots: the number of slots in the sum, which bounds its rounding error.
    """
    step = dict(take_tensors(sums))
    if clipping.phase is None:
        scale_in_place(step.values(), -rate)
        return step

    input_statistics = step.pop(INPUTS) if clipping.query else np.zeros(0)
    rate *= 1 - rounding_margin(slots, TALLY_SIZE + len(input_statistics))
    step_statistics, histogram = np.split(step.pop(TALLY), [_STEP_STATISTICS])
    if clipping.phase != "step":
        for total in step.values():
            total.fill(0.0)
        counts = histogram if clipping.phase == "histogram" else input_statistics
        return step | {STATISTICS: rate * counts}

    statistics = np.zeros(STATISTICS_SIZE)
    statistics[:_STEP_STATISTICS] = rate * STATISTICS_WEIGHT * step_statistics
    statistics = np.concatenate([statistics, rate * CENTRES_WEIGHT * input_statistics])
    gradient_weight = CENTRED_GRADIENT_WEIGHT if clipping.query else GRADIENT_WEIGHT
    # Divide first: the quotient of a tiny rate and a huge clip norm could underflow.
    scale_in_place(step.values(), clipping.norm, np.divide)
    scale_in_place(step.values(), -rate * gradient_weight)
    return step | {STATISTICS: statistics}
