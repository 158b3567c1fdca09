"""How a study fits a model's `Standardize` layer: the layer's tensors, and the rounds of the phase "scales".

In such a round, sites upload a histogram for each of some columns. A value has a bin of its own if it is missing, 0
or 1. Any other value's distance from the column's current centre is split between the two nearest `KNOTS`, which keeps
its mean. The knots cover all usual magnitudes, so no public range is needed.
"""

import math
from collections.abc import Collection, Sequence
from enum import IntEnum
from typing import Annotated, Literal, NamedTuple

import numpy as np
from pydantic import Field

from fedbucket.protocol.centres import Coordinate, name_tensor
from fedbucket.protocol.documents import Message
from fedbucket.protocol.settings.fields import Count, Positive
from fedbucket.protocol.weights.layout import Layout

SCALES = "scales"  # model metadata: `ScaleSearch` as JSON
STATUS = "standardize_status"  # the buffer by which a weight file shows that it has the layer
LIMIT = 6  # in scales; the noise hides rare extreme values, which must not ruin their rows
MAX_COLUMNS = 30_000  # a search of more would not fit into a model's metadata
UNFITTABLE = (
    "the study must fit the model's centres and scales, which only fedbucket's PyTorch trainer can do: use "
    "round.train() at every site, or a task without train(). Otherwise, scale the inputs by public constants. Nothing "
    "was charged or sent"
)

_FRACTIONS = [1 / 3**exponent for exponent in range(25, 0, -1)]
MAGNITUDES = np.array(_FRACTIONS + [float(3**exponent) for exponent in range(41)])
KNOTS = np.concatenate([-MAGNITUDES[::-1], [0.0], MAGNITUDES])
ZERO_BIN = len(KNOTS)
ONE_BIN = ZERO_BIN + 1
MISSING_BIN = ZERO_BIN + 2
BINS = MISSING_BIN + 1

USUAL_ROUNDS = 4
_TARGET_NOISE_SD = 0.05  # in the share of a bin
_HOPELESS_NOISE_SD = 0.2  # hardly any column stands out from this, so more rounds would be wasted
_MAX_ROUNDS_SHARE = 0.25
_MIN_HISTOGRAMS = 3  # per column


class Status(IntEnum):
    """Where a column's centre and scale come from."""

    UNFITTED = 0
    PUBLIC = 1
    FITTED = 2
    INDICATOR = 3  # only the values 0 and 1 were visible, so the scale is 1
    UNKNOWN = 4  # the noise hid its values, or their spread
    SHARED = 5  # the noise hid its values, so it has the scale of many such columns together
    UNUSED = 6  # the layer is one that the study has added, and the data do not need it (`protocol.added_scaling`)


class StandardizeTensors(NamedTuple):
    """The names of a `Standardize` layer's buffers, each of shape (columns,)."""

    centre: str
    scale: str
    status: str

    @classmethod
    def of(cls, layer: str) -> "StandardizeTensors":
        """Return the names for the layer with this name."""
        return cls(name_tensor(layer, "centre"), name_tensor(layer, "scale"), name_tensor(layer, STATUS))


def list_scaling_layers(names: Collection[str]) -> list[str]:
    """Return the layers, the user's or added ones, that have all buffers of `Standardize` among these names."""
    layers = []
    for name in names:
        layer, _, attribute = name.rpartition(".")
        if attribute == STATUS and all(tensor in names for tensor in StandardizeTensors.of(layer)):
            layers.append(layer)
    return sorted(layers)


def count_columns(model: Layout, layer: str) -> int:
    """Return the number of a scaling layer's columns."""
    return model.tensors[StandardizeTensors.of(layer).centre].count


class VersionedQuery(Message):
    """A question of the phase "scales". A study keeps the version of its model 0.

    Attributes:
        version: with 2, inputs within `LIMIT` are left alone, and alike columns get one scale.
    """

    version: Literal[1, 2] = Field(default=1, exclude_if=lambda version: version == 1)


class Column(Message):
    """The current estimate for one column. Sites use only its index and centre.

    Attributes:
        scale: None until a histogram has shown where its values lie.
    """

    index: Annotated[int, Field(ge=0)]
    centre: Coordinate = 0.0
    scale: Positive | None = None
    status: Status = Status.UNKNOWN


class ScaleSearch(VersionedQuery):
    """The state of the search for a layer's centres and scales.

    Attributes:
        further_layers: other layers of the same search. Their columns are numbered after those of `layer`.
        queue: the columns that need another histogram. A round measures the first `columns_per_round`.
        finished: the other columns, except those that the layer keeps as they are.
    """

    layer: str
    further_layers: tuple[str, ...] = Field(default=(), exclude_if=lambda layers: not layers)
    queue: Annotated[tuple[Column, ...], Field(min_length=1)]
    finished: tuple[Column, ...] = ()
    columns_per_round: Count
    rounds_left: Count

    @property
    def layers(self) -> tuple[str, ...]:
        """All layers of the search, in the order of their columns."""
        return self.layer, *self.further_layers

    @property
    def measured(self) -> tuple[Column, ...]:
        """This round's columns, in the order of their histograms."""
        return self.queue[: self.columns_per_round]

    @property
    def size(self) -> int:
        """The number of this round's statistics."""
        return len(self.measured) * BINS

    def describe_mismatch(self, model: Layout) -> str | None:
        """Describe why this search does not suit the model's tensors; None if it does."""
        unknown = set(self.layers).difference(list_scaling_layers(model.tensors))
        if unknown:
            return f"expected {min(unknown)!a} to be a Standardize layer"
        if len(set(self.layers)) < len(self.layers):
            return "expected distinct layers"
        width = sum(count_columns(model, layer) for layer in self.layers)
        indices = [column.index for column in (*self.queue, *self.finished)]
        if max(indices) >= width or len(set(indices)) < len(indices):
            return f"expected distinct columns from 0 to {width - 1}"
        return None


def start_search(layer: str, indices: Sequence[int], noise_sd: float, study_rounds: int) -> ScaleSearch:
    """Plan the search for these columns. `noise_sd` is the forecast noise in each element of a round's mean."""
    max_rounds = max(USUAL_ROUNDS, int(_MAX_ROUNDS_SHARE * study_rounds))
    wanted_groups = math.ceil(len(indices) * (noise_sd / _TARGET_NOISE_SD) ** 2)
    groups = max(1, min(wanted_groups, len(indices), max_rounds // _MIN_HISTOGRAMS))
    if noise_sd * math.sqrt(len(indices) / groups) > _HOPELESS_NOISE_SD:
        groups = 1
    return ScaleSearch(
        layer=layer,
        queue=tuple(Column(index=index) for index in indices),
        columns_per_round=math.ceil(len(indices) / groups),
        rounds_left=min(USUAL_ROUNDS * groups, max_rounds),
    )
