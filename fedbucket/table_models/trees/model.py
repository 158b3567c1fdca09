"""Fitted boosted trees: their predictions for parsed rows."""

from dataclasses import dataclass
from functools import cached_property

import numpy as np

from fedbucket.protocol.errors import InvalidTensorFile
from fedbucket.protocol.settings import Table
from fedbucket.protocol.sums import State
from fedbucket.table_models.sums.link import predict_values
from fedbucket.table_models.sums.softmax import class_probabilities
from fedbucket.table_models.trees.binning import bin_rows
from fedbucket.table_models.trees.forest import Forest
from fedbucket.table_models.trees.growing import count_steps
from fedbucket.table_models.trees.schedule import Schedule, count_input_bins
from fedbucket.table_models.trees.state import MIN_TARGET_SCALE, TreesState
from fedbucket.tables.rows.columns import Parsed
from fedbucket.tables.rows.encoding import Floats


def read_schedule(table: Table, state: State) -> Schedule:
    """Return the schedule of the study that made a model's tensors; raises InvalidTensorFile."""
    losses = state.get("model.losses")
    if losses is None or losses.ndim != 2 or not len(losses):
        raise InvalidTensorFile("expected boosted trees, with the tensor 'model.losses'")
    return Schedule(table, rounds=len(losses))  # `losses` has one row per planned fitting round


def count_bins(table: Table, cuts: Floats) -> tuple[int, ...]:
    """Return each input's number of bins. A numeric input with k cuts has k + 1 bins, and one for missing values."""
    return count_input_bins(table, numeric_bins=cuts.shape[1] + 2)


@dataclass(frozen=True)
class BoostedTrees:
    """A fitted model: the forest after early stopping, with the binning of its inputs.

    Attributes:
        cuts: the boundaries between each numeric input's bins, shape (numeric inputs, cuts per input).
        centre, scale: for a regression, centre + scale × score is in the target's unit. Under the log link, it is on
            the logarithmic scale.
    """

    table: Table
    forest: Forest
    cuts: Floats
    centre: float
    scale: float

    @classmethod
    def from_state(cls, table: Table, schedule: Schedule, state: State) -> "BoostedTrees":
        """Return the model in the tensors of a global model."""
        forest = Forest.from_state(schedule, state, count_steps(schedule, state, "kept_steps"))
        stored = TreesState(state)
        # Sort the cuts and limit the scale exactly as the clients do during the fit (`histograms.py`).
        cuts = np.sort(stored.cuts, axis=1)  # shape (numeric inputs, cuts)
        scale = max(stored.target_scale, MIN_TARGET_SCALE)
        return cls(table, forest, cuts, stored.target_centre, scale)

    @cached_property
    def leaf_values(self) -> Floats:
        """What each leaf adds to the scores, shape (trees, leaves, outputs)."""
        return self.forest.leaf_values()

    def scores(self, rows: Parsed) -> Floats:
        """Return log-odds, the logits of several classes, or standardised values, shape (n, outputs)."""
        leaves = self.forest.find_leaves(bin_rows(self.table, self.cuts, rows))
        return self.forest.add_up(leaves, self.leaf_values)

    def outputs(self, rows: Parsed) -> Floats:
        """Return class probabilities, shape (n, classes), or the predicted values of a regression, shape (n, 1)."""
        scores = self.scores(rows)
        if self.table.classes:
            return class_probabilities(scores)
        return predict_values(self.table, self.centre + self.scale * scores, rows)
