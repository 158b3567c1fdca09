"""The coordinator's part of a level round (`protocol.level`): choose the bounds, or move the output's bias."""

import math
from dataclasses import replace

import numpy as np

from fedbucket.aggregator.strategies.decision import AggregationPlan, Inputs
from fedbucket.aggregator.strategies.mean import stepped_mean
from fedbucket.aggregator.strategies.server_optimizers import Optimizer
from fedbucket.aggregator.strategies.stripes import Values
from fedbucket.aggregator.strategies.tuning.adaptive_rates import CentredSteps
from fedbucket.aggregator.strategies.tuning.clip_control import round_figure
from fedbucket.aggregator.strategies.tuning.statistics import compute_mean_noise_sd, read_mean_statistics
from fedbucket.protocol.added_scaling import TARGET_SCALING
from fedbucket.protocol.centres import name_tensor
from fedbucket.protocol.clipping import BIN_EXPONENTS
from fedbucket.protocol.level import FAR_KNOT, LEVEL, MIN_SLOPE, NEAR_WEIGHT, SIZE_WEIGHT, Level, OutputLevel
from fedbucket.protocol.scales import StandardizeTensors
from fedbucket.protocol.settings.private_score import count_training_rounds
from fedbucket.protocol.weights.file import Piece, read_all

_CLEAR_BIN = 5  # standard deviations of the noise
_NOISE_SHARE = 0.04  # the intended noise in the shift, in typical residuals
_BOUND_LIMITS = (8, 200)  # in typical residuals


def plan_level_round(inputs: Inputs, level: Level, idle: Optimizer) -> AggregationPlan:
    """Plan a level round. `idle` writes the strategy's state, and takes no step.

    Raises:
        SumNormExceeded: the masked statistics are larger than honest clients can produce.
    """
    factor = math.sqrt(len(level.outputs))
    statistics = factor * read_mean_statistics(inputs).reshape(len(level.outputs), -1)
    noise_sd = factor * compute_mean_noise_sd(inputs)
    if level.has_bounds:
        outputs = [add_sums(output, sums, noise_sd) for output, sums in zip(level.outputs, statistics, strict=True)]
    else:
        rounds_left = count_training_rounds(inputs.settings) - 1 - int(inputs.model.layout.metadata["round"])
        outputs = [read_histogram(shares, noise_sd, rounds_left) for shares in statistics]

    moves = np.array([(new.shift - old.shift) / new.slope for new, old in zip(outputs, level.outputs, strict=True)])
    tensors = inputs.model.layout.tensors
    scale = StandardizeTensors.of(name_tensor(level.layer, TARGET_SCALING)).scale
    if scale in tensors:
        moves /= read_all(inputs.model, [Piece(scale, 0, len(moves))])
    shifts = {name_tensor(level.layer, "bias"): moves}
    optimizer = CentredSteps(**vars(idle), rates=dict.fromkeys(tensors, 0.0), shifts=shifts)
    metadata = {LEVEL: level.model_copy(update={"outputs": tuple(outputs)}).model_dump_json()}
    return replace(stepped_mean(inputs, "examples", optimizer), metadata=metadata, takes_step=False)


def read_histogram(shares: Values, noise_sd: float, rounds_left: int) -> OutputLevel:
    """Return an output's slope, and the largest bound whose noise is small beside a typical residual.

    The output gets no bound if no size stands out from the noise, or if the bias hardly moves it.
    """
    *clear_shares, unmoved_share = np.where(shares >= _CLEAR_BIN * noise_sd, shares, 0.0).tolist()
    slope = 1 - unmoved_share
    if not any(clear_shares) or slope < MIN_SLOPE:
        return OutputLevel()
    typical = np.average(2.0 ** np.array(BIN_EXPONENTS[:-1]), weights=clear_shares)
    bound = typical * np.clip(_NOISE_SHARE * math.sqrt(rounds_left) / noise_sd, *_BOUND_LIMITS)
    return OutputLevel(bound=round_figure(bound), slope=round_figure(slope))


def add_sums(output: OutputLevel, sums: Values, noise_sd: float) -> OutputLevel:
    """Return an output's level after a round with these three means, each with the noise `noise_sd`."""
    if output.bound is None:
        return output
    near, far, size = (output.bound * sums / (NEAR_WEIGHT, 1 / FAR_KNOT, SIZE_WEIGHT)).tolist()
    weight = 1 / (output.rounds + 1)
    means = {
        "near": (1 - weight) * output.near + weight * (near + output.shift),
        "far": (1 - weight) * output.far + weight * far,
        "size": (1 - weight) * output.size + weight * size,
        "noise_sd": math.hypot((1 - weight) * output.noise_sd, weight * output.bound * noise_sd / NEAR_WEIGHT),
    }
    output = output.model_copy(update={name: round_figure(mean) for name, mean in means.items()})
    # Shrink the estimate towards 0 (James and Stein), so that noise does not spoil a model whose total is right.
    estimate = output.near + output.clear_far
    shift = estimate - output.shift_noise_sd**2 / estimate if abs(estimate) > output.shift_noise_sd else 0.0
    return output.model_copy(update={"rounds": output.rounds + 1, "shift": round_figure(shift)})
