"""Scale a private regression's responses, clip them to public bounds, and choose the unit of its exposures."""

from dataclasses import dataclass

import numpy as np

from fedbucket.protocol.settings import Numeric
from fedbucket.table_models.regression import families
from fedbucket.table_models.regression.design import Design
from fedbucket.table_models.regression.state import RegressionState
from fedbucket.table_models.sums.learner import State
from fedbucket.tables.rows.columns import Columns, Parsed
from fedbucket.tables.rows.encoding import Floats

# An *exposure* is what a count is relative to, such as the time under observation. Its unit is this multiple of the
# exposure column's centre. The round that sums the exposures caps each at one unit.
EXPOSURE_SPAN = 4.0
# Limits on the upper end of a Poisson response's range, which comes from the study's settings and may be extreme.
_MAX_COUNT_BOUND = 1e12
_MIN_COUNT_BOUND = 1 / _MAX_COUNT_BOUND


@dataclass(frozen=True)
class BoundedResponses:
    """Scales and clips the responses of one table's model."""

    design: Design

    @property
    def response_range(self) -> tuple[float, float]:
        """The smallest and the largest value that `response` can return."""
        target = self.design.table.columns[self.design.table.target]
        if self.design.table.family == "poisson" and isinstance(target, Numeric) and target.range:
            return 0.0, float(np.clip(target.range[1], _MIN_COUNT_BOUND, _MAX_COUNT_BOUND))
        if self.design.table.family == "gaussian":
            return (-1.0, 1.0)  # after the scaling of `target_state`
        return (0.0, 1.0)  # a binary outcome, or the event of a survival model

    def target_state(self) -> dict[str, Floats]:
        """Return the centre and scale that map a Gaussian response's agreed range to [−1, 1]."""
        target = self.design.table.columns[self.design.table.target]
        if self.design.table.family != "gaussian" or not isinstance(target, Numeric) or not target.range:
            return {"design.target": np.array([0.0, 1.0])}  # any other response is left unscaled
        low, high = target.range
        centre = low / 2 + high / 2  # halving first avoids an overflow
        scale = high / 2 - low / 2
        return {"design.target": np.array([centre, scale])}

    def exposure_unit(self, state: State) -> float:
        """Return the unit by which clients divide their exposures; 1 for a model without exposure."""
        name = self.design.table.exposure
        if name is None:
            return 1.0
        index = list(self.design.numbers).index(name)
        centre = float(RegressionState(state).centres[index])
        return EXPOSURE_SPAN * max(centre, 1e-100)  # above 0, because exposures are divided by this unit

    def limit_counts(self, state: State, parsed: Parsed, counts: Floats) -> Floats:
        """Return predicted counts, shape (n,), within the bound that the fit's counts had.

        The fit clips rows with extreme inputs, so nothing else holds their predictions down. The limit grows in
        proportion to an exposure that is far above the typical one.
        """
        _, bound = self.response_range
        name = self.design.table.exposure
        if name is None:
            return np.minimum(counts, bound)
        exposures = self.design.values_of(name, parsed) / self.exposure_unit(state)
        return np.asarray(np.minimum(counts, bound * np.maximum(exposures, 1)))

    def response(self, rows: Columns) -> Floats:
        """Return each row's response, within `response_range`."""
        with np.errstate(all="ignore"):  # an agreed range may be too narrow to divide by
            responses = families.response_of(self.design, self.target_state(), rows.values)
        return np.clip(np.nan_to_num(responses), *self.response_range)
