"""Find inputs that are too large for private training, such as an age in years.

Such an input fills each clipped gradient, so the noise drowns all other inputs. The mean prediction can still be right,
and the released figures then look like those of a good fit. Only a site can see the cause, in its own examples.
The finding stays in the site's log, and must never change what the site sends.
"""

import math
from collections.abc import Iterable
from typing import Any

import numpy as np
from numpy.typing import NDArray

_MAX_TYPICAL_SIZE = 5.0  # of one input's median absolute value; a standardised input has about 0.7
_SAMPLED_EXAMPLES = 32

_FINDING = (
    f"some inputs are mostly beyond ±{_MAX_TYPICAL_SIZE:g}. Unless the model scales them itself, the noise can then "
    "leave it no better than a constant."
)
LARGE_INPUTS = (
    f"{_FINDING} Let the study scale them: model = nn.Sequential(fedbucket.Standardize(number_of_columns), model). If "
    "training has started, start a new study"
)
LARGE_INPUTS_BESIDE_CODES = (
    f"{_FINDING} In forward(), pass only the numeric columns through fedbucket.Standardize(number_of_numeric_columns). "
    "Category codes must reach their embeddings unchanged: give them as integers, in ((numbers, codes), targets), and "
    "this check ignores them. If training has started, start a new study"
)
LARGE_ARRAYS = (
    f"{_FINDING} Centre and scale them by public constants, as in (age - 50) / 20, in the same way at every site, or "
    "use fedbucket.Standardize with round.train(). If training has started, start a new study"
)


def spread_sample(examples: int) -> slice:
    """Return a slice that takes a few of this many examples, evenly spaced."""
    return slice(None, None, max(1, math.ceil(examples / _SAMPLED_EXAMPLES)))


@np.errstate(all="ignore")  # no value may cause an error
def has_large_inputs(arrays: Iterable[NDArray[Any]]) -> bool:
    """Return whether an input is large in most examples. Each array has one example per row; integers are codes."""
    for array in arrays:
        if array.dtype.kind == "f":
            sample = array[spread_sample(len(array))]
            large_counts = (np.abs(sample) > _MAX_TYPICAL_SIZE).sum(axis=0)
            if np.any(large_counts > len(sample) / 2):
                return True
    return False
