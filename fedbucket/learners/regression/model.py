"""A fitted regression: its predictions for parsed rows."""

from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np

from fedbucket.exchange.errors import TaskError
from fedbucket.exchange.settings import Table
from fedbucket.learners.regression import families
from fedbucket.learners.regression.cox import baseline_hazard
from fedbucket.learners.regression.design import Design
from fedbucket.learners.regression.status import Status
from fedbucket.learners.sum_learner import State
from fedbucket.tables.columns import Columns, Parsed
from fedbucket.tables.encoding import Floats, ends

_PLAUSIBLE = 6  # scales from the centre, beyond which a value is reported as unusual


@dataclass(frozen=True)
class RegressionModel:
    """A generalised linear model or a survival model.

    Attributes:
        state: the tensors of `status.model_tensors`.
        cumulative_hazard: at a horizon, of a row whose standardised inputs are 0; None to predict hazard ratios.
    """

    table: Table
    state: State
    cumulative_hazard: float | None = None

    @cached_property
    def design(self) -> Design:
        """Its terms."""
        return Design(self.table)

    @property
    def status(self) -> Status:
        """How the fit ended; raises ValueError for a damaged file."""
        return Status(int(self.state["model.status"][0]))

    @property
    def is_noised(self) -> bool:
        """Whether it was fitted under differential privacy."""
        return bool(self.state["model.is_noised"][0])

    @property
    def fitted_rounds(self) -> int:
        """How many fitting rounds were completed."""
        return int(self.state["model.fitted_rounds"][0])

    @property
    def ranges(self) -> dict[str, tuple[float, float]]:
        """The agreed range of each number and date, or else the span around its centre in which values are usual."""
        columns = zip(
            self.design.numbers.items(), self.state["design.centres"], self.state["design.scales"], strict=True
        )
        return {
            name: ends(column) if column.range else (centre - _PLAUSIBLE * scale, centre + _PLAUSIBLE * scale)
            for (name, column), centre, scale in columns
        }

    def outputs(self, parsed: Parsed) -> Floats:
        """Return probabilities, shape (n, 2); or means, hazard ratios or risks, shape (n, 1).

        A missing number counts as its column's centre, and an unknown category as the reference level. A hazard ratio
        compares with a row that has only such values. A row without a positive exposure gets NaN.
        """
        linear = self.design.matrix(self.state, parsed) @ self.state["model.coefficients"]
        if (family := self.table.family) is None:
            ratios = families.mean_of("poisson", linear - self.state["model.coefficients"][0])
            return (ratios if self.cumulative_hazard is None else -np.expm1(-self.cumulative_hazard * ratios))[:, None]
        offset = families.offset_of(self.design, parsed)
        mean = families.mean_of(family, linear + np.where(np.isfinite(offset), offset, np.nan))
        if family == "binomial":
            return np.column_stack([1 - mean, mean])
        centre, scale = self.state["design.target"]
        return np.asarray(centre + scale * mean)[:, None]

    def at_horizon(self, horizon: float, own_rows: Columns | None = None) -> "RegressionModel":
        """Return the model that predicts the risk of an event up to `horizon`.

        Args:
            own_rows: a site's rows, from which a Cox model takes that site's baseline hazard.

        Raises:
            TaskError: it is no survival model, the horizon lies beyond the data, or a Cox model has no rows.
        """
        if (survival := self.table.survival) is None:
            raise TaskError(f'a horizon needs table.model = "survival", got "{self.table.model}"')
        if self.is_noised:
            _check_horizon(horizon, survival.grid[-1], "the end of the agreed time grid")
            grid = np.array([0.0, *survival.grid])
            rates = families.mean_of("poisson", self.state["model.coefficients"][0] + self.state["model.log_hazards"])
            return replace(self, cumulative_hazard=float(rates @ np.clip(horizon - grid[:-1], 0, np.diff(grid))))
        if own_rows is None:
            raise TaskError(
                "this Cox model is stratified by site, so a risk needs your site's own baseline hazard: pass your "
                "client.toml with --client, or your table as `own_rows`"
            )
        rows = self.design.complete_rows(own_rows).values
        times, events = rows[survival.time], families.response_of(self.design, self.state, rows)
        if not events.any():
            raise TaskError("your site has no complete row with an event, so it has no baseline hazard")
        _check_horizon(horizon, float(times.max()), "your site's longest follow-up")
        linear = np.log(replace(self, cumulative_hazard=None).outputs(rows)[:, 0])
        return replace(self, cumulative_hazard=baseline_hazard(linear, times, events, horizon))


def _check_horizon(horizon: float, longest: float, what: str) -> None:
    if not 0 < horizon <= longest:
        raise TaskError(f"horizon: expected a time above 0 and up to {longest:g}, {what}, got {horizon:g}")
