"""The coordinator's step with `strategy.self_tuning`: FedAdam that finds its own clip norm and learning rates.

The first round that is not void yields a histogram of the gradients' norms, and takes no step. Each later round takes
a step (`growing_rates`) and adjusts the clip norm (`clip_control`). All of this post-processes noised releases.
"""

import math
from dataclasses import replace

import numpy as np

from fedbucket.aggregator.strategies import clip_control
from fedbucket.aggregator.strategies.decision import AggregationPlan, Inputs
from fedbucket.aggregator.strategies.growing_rates import Progress, measure_progress, with_growing_rates, without_step
from fedbucket.aggregator.strategies.mean import stepped_mean, weighted_mean
from fedbucket.aggregator.strategies.server_optimizers import Optimizer
from fedbucket.aggregator.strategies.stripes import Values, Workspace
from fedbucket.protocol.clipping import GRADIENT_WEIGHT, STATISTICS, STATISTICS_SIZE, Clipping, read_clipping
from fedbucket.protocol.masking.numbers import noise_share_sd
from fedbucket.protocol.privacy.noise import noise_sd
from fedbucket.protocol.public import read_buffers
from fedbucket.protocol.settings import FedAdaptive
from fedbucket.protocol.tuning_record import TUNING, TuningRecord, read_tuning_record
from fedbucket.protocol.weights.file import Piece

_FALLBACK_CLIP_NORM = 1.0  # if the noise hides the histogram
_MAX_STATISTIC = 1e6  # far beyond any useful mean; it keeps a Byzantine client's figures from overflowing
_NOISE_TAIL = 5.0  # noise alone passes for a remaining gradient with a probability below e⁻⁵


def plan_tuned_round(strategy: FedAdaptive, inputs: Inputs, adam: Optimizer) -> AggregationPlan:
    """Plan a round of either phase. `adam` is the optimizer that the round would have without self-tuning.

    Raises:
        SumNormExceeded: the masked statistics are larger than honest clients can produce.
    """
    if not inputs.settings.uses_dp:
        return _plan_unclipped_round(inputs, adam)
    record = read_tuning_record(inputs.model.layout.metadata)
    if record is None or inputs.before is None:
        return _plan_histogram_round(inputs, adam)

    rounds = inputs.settings.rounds
    round_ = int(inputs.model.layout.metadata["round"])
    clip_norm = read_clipping(inputs.settings, inputs.model.layout).norm
    mean_noise_sd = _compute_mean_noise_sd(inputs)
    statistics = clip_control.StepStatistics.from_mean(_read_mean_statistics(inputs), mean_noise_sd)
    progress = measure_progress(inputs.before)

    record = clip_control.record_statistics(record, statistics, rounds)
    record = clip_control.record_clip_norm(record, round_, clip_norm, rounds)
    momentum_figures = {
        "remaining_gradient": _bound_remaining_gradient(inputs, progress, record.momentum_noise),
        "momentum_noise": clip_control.average_noise(record.momentum_noise, mean_noise_sd, 1 - strategy.beta_1),
    }
    record = record.model_copy(update=momentum_figures)

    weights = _count_trained(inputs)
    target = clip_control.choose_target(mean_noise_sd * math.sqrt(weights / rounds))
    next_clip_norm = clip_control.adjust_clip_norm(clip_norm, statistics, record.smoothed_mass, target)
    plan = stepped_mean(inputs, "examples", with_growing_rates(adam, progress, round_, rounds, weights))
    return replace(plan, metadata=_make_metadata(next_clip_norm, record))


def _plan_unclipped_round(inputs: Inputs, adam: Optimizer) -> AggregationPlan:
    """Plan a round without differential privacy, in which only the learning rates are tuned."""
    if inputs.before is None:
        progress = Progress(dict.fromkeys(inputs.model.layout.tensors, 0.0), momentum_square=0.0, moving_weights=0)
    else:
        progress = measure_progress(inputs.before)
    round_ = int(inputs.model.layout.metadata["round"])
    optimizer = with_growing_rates(adam, progress, round_, inputs.settings.rounds, _count_trained(inputs))
    return stepped_mean(inputs, "examples", optimizer)


def _plan_histogram_round(inputs: Inputs, adam: Optimizer) -> AggregationPlan:
    clip_norm = clip_control.choose_first_clip_norm(_read_mean_statistics(inputs), _compute_mean_noise_sd(inputs))
    record = TuningRecord(found_scale=clip_norm is not None)
    plan = stepped_mean(inputs, "examples", without_step(adam))
    return replace(plan, metadata=_make_metadata(clip_norm or _FALLBACK_CLIP_NORM, record), takes_step=False)


def _make_metadata(clip_norm: float, record: TuningRecord) -> dict[str, str]:
    compact_json = "".join(record.to_bytes().decode().split())
    return Clipping(clip_norm, "step").to_metadata() | {TUNING: compact_json}


def _read_mean_statistics(inputs: Inputs) -> Values:
    """Return the mean of the uploaded statistics over the declared examples of the clients that answered."""
    with np.errstate(over="ignore", invalid="ignore"):
        if inputs.masks is None:
            pieces = [Piece(STATISTICS, 0, STATISTICS_SIZE)]
            mean = weighted_mean(inputs, "examples").combine(pieces, Workspace(STATISTICS_SIZE))
        else:
            from fedbucket.aggregator.strategies.masked import unmask_statistics  # lazily: needs the extra "secure"

            mean = unmask_statistics(inputs)
        unscaled = mean / inputs.settings.train.learning_rate
    return np.clip(unscaled, -_MAX_STATISTIC, _MAX_STATISTIC)


def _compute_mean_noise_sd(inputs: Inputs) -> float:
    """Return the standard deviation of the noise in each element of the examples' mean vector."""
    settings = inputs.settings
    if settings.shares_noise:
        client_sum_sd = noise_share_sd(settings)
    else:
        client_sum_sd = noise_sd(settings, num_examples=1)
    examples = sum(member.record.num_examples for member in inputs.members)
    total_sd = client_sum_sd * math.sqrt(len(inputs.members))
    return total_sd / examples / settings.train.learning_rate


def _count_trained(inputs: Inputs) -> int:
    buffers = read_buffers(inputs.model)
    return sum(tensor.count for tensor in inputs.model.layout.floating if tensor.name not in buffers)


def _bound_remaining_gradient(inputs: Inputs, progress: Progress, momentum_noise: float) -> float:
    """Return the norm of the first moment that noise cannot explain, in units of the clip norm.

    The squared norm of d standard normals exceeds d + 2√(dx) + 2x with a probability below e⁻ˣ (Laurent and Massart,
    "Adaptive Estimation of a Quadratic Functional by Model Selection", 2000, lemma 1).
    """
    dimension = progress.moving_weights
    chi_square_limit = dimension + 2 * math.sqrt(dimension * _NOISE_TAIL) + 2 * _NOISE_TAIL
    momentum_norm = min(math.sqrt(progress.momentum_square) / inputs.settings.train.learning_rate, _MAX_STATISTIC)
    unexplained_square = max(0.0, momentum_norm**2 - chi_square_limit * momentum_noise**2)
    return clip_control.round_figure(math.sqrt(unexplained_square) / GRADIENT_WEIGHT)
