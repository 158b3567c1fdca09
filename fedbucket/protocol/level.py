"""The *level rounds* that end a private regression, and move its output's bias until the predictions add up.

Clipping shortens the large residuals, so a long-tailed total comes out too low. In the first level round, an example
adds its *slope* to the bin of its residual's size, and the rest of 1 to the last bin. The slope is that of its output
in the bias: 1, less after a ReLU or a softplus, and 0 if it is unknown. The coordinator then chooses a *bound* B.
In each later round, an example splits its residual r between two knots, at B and at 3B. With t = (|r|/B − 1)/2, limited
to [0, 1], it adds three numbers:

    near = √0.9·(1 − t)·clip(r/B)      far = t·sign(r)      size = √0.1·(1 − t)·clip(|target|/B)

So the sum of the residuals, clipped at 3B, is B·near/√0.9 + 3B·far, and a light tail does not get the noise of `far`.
With k outputs, each has its own bins or numbers, divided by √k.
"""

from collections.abc import Mapping
from math import sqrt
from typing import Annotated

from pydantic import Field

from fedbucket.protocol.centres import LARGEST_RADIUS, SMALLEST_RADIUS, Coordinate, name_tensor
from fedbucket.protocol.documents import Message
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.settings.private_score import count_training_rounds
from fedbucket.protocol.weights.layout import Layout

LEVEL = "level"  # model metadata: `Level` as JSON
MAX_OUTPUTS = 16  # more are taken for an image or a series, whose total nobody needs
FAR_KNOT = 3  # in bounds
_SIZE_SHARE = 0.1  # of the squared norm of an output's numbers
NEAR_WEIGHT = sqrt(1 - _SIZE_SHARE)
SIZE_WEIGHT = sqrt(_SIZE_SHARE)
RESIDUAL_BINS = 64  # those of the gradients' norms (`protocol.clipping`)
RESIDUAL_SUMS = 3

_ROUND_SHARE = 0.05
_MIN_ROUNDS = 2  # a shorter study has less noise in each round
MIN_SLOPE = 0.15  # below it, a step in the bias can overshoot by far
_CLEAR_FAR = 2.5  # standard deviations of the noise


class OutputLevel(Message):
    """One output. Sites use only its bound. The means are those of all its rounds of sums, in the targets' unit.

    Attributes:
        bound: None until a histogram has shown the residuals' size.
        slope: the examples' mean slope.
        near: the mean of the residuals' near part, plus the shift that each round's model already had.
        far, size: the means of the residuals' far part, and of the targets' clipped size.
        noise_sd: the standard deviation of the noise in `near`.
        shift: by how much the mean output has been moved. The layer's own output has moved by shift/slope.
    """

    bound: Annotated[float, Field(ge=SMALLEST_RADIUS, le=LARGEST_RADIUS)] | None = None
    slope: Annotated[float, Field(ge=MIN_SLOPE, le=1)] = 1.0
    rounds: Annotated[int, Field(ge=0)] = 0
    near: float = 0.0
    far: float = 0.0
    size: float = 0.0
    noise_sd: Annotated[float, Field(ge=0)] = 0.0
    shift: float = 0.0

    @property
    def clear_far(self) -> float:
        """The far part if it stands out from its noise, and otherwise 0."""
        return self.far if abs(self.far) > _CLEAR_FAR * self.far_noise_sd else 0.0

    @property
    def shift_noise_sd(self) -> float:
        """The standard deviation of the noise in the estimate of the shift."""
        return sqrt(self.noise_sd**2 + (self.far_noise_sd**2 if self.clear_far else 0.0))

    @property
    def far_noise_sd(self) -> float:
        """The standard deviation of the noise in `far`."""
        return FAR_KNOT * NEAR_WEIGHT * self.noise_sd


class Level(Message):
    """The linear layer that gives a regression's outputs.

    Attributes:
        outputs: none if the study cannot move them, and so has no level rounds.
        zero: the target that stands for an amount of 0. A table's targets are centred on their range.
        is_tentative: whether model 0 does not know the loss. A first look that finds no regression then drops the plan.
    """

    layer: str
    outputs: Annotated[tuple[OutputLevel, ...], Field(max_length=MAX_OUTPUTS)]
    zero: Coordinate = 0.0
    is_tentative: bool = False

    @property
    def has_bounds(self) -> bool:
        """Whether this round sums the residuals. Otherwise, it counts their sizes."""
        return any(output.bound is not None for output in self.outputs)

    @property
    def size(self) -> int:
        """The number of this round's statistics."""
        return len(self.outputs) * (RESIDUAL_SUMS if self.has_bounds else RESIDUAL_BINS)

    def describe_mismatch(self, model: Layout) -> str | None:
        """Describe why this round does not suit the model's tensors; None if it does."""
        bias = model.tensors.get(name_tensor(self.layer, "bias"))
        if not self.outputs or bias is None or bias.shape != (len(self.outputs),):
            return f"expected {self.layer!a} to be a linear layer with a bias, and a level for each of its outputs"
        return None


def read_level(metadata: Mapping[str, str]) -> Level | None:
    """Return the level in a model's metadata, if it has one. Raises InvalidDocument."""
    if not metadata.get(LEVEL):
        return None
    return Level.from_bytes(metadata[LEVEL].encode(), f"the global model's metadata {LEVEL!r}")


def count_step_rounds(settings: FederationSettings, model: Layout) -> int:
    """Return the number of rounds before any level rounds and scoring rounds."""
    rounds = count_training_rounds(settings)
    level = read_level(model.metadata)
    if level is None or not level.outputs:
        return rounds
    return rounds - max(_MIN_ROUNDS, round(_ROUND_SHARE * rounds))
