"""The coordinator's step with `strategy.self_tuning`: FedAdam that finds its own clip norm and learning rates.

The first round that is not void yields a histogram of the gradients' norms, and takes no step. Each later round takes
a step (`growing_rates`) and adjusts the clip norm (`clip_control`). All of this post-processes noised releases.
A model with scaling layers first has the rounds of `scale_search`. Centred layers and pretrained weights are stepped by
`adaptive_rates`. A regression then has `level_rounds`, and `metrics.private_score` ends with `scoring_rounds`.
"""

import math
from dataclasses import replace

from fedbucket.aggregator.strategies.decision import AggregationPlan, Inputs
from fedbucket.aggregator.strategies.mean import stepped_mean
from fedbucket.aggregator.strategies.server_optimizers import Optimizer
from fedbucket.aggregator.strategies.tuning import clip_control
from fedbucket.aggregator.strategies.tuning.adaptive_rates import adapt_rates
from fedbucket.aggregator.strategies.tuning.centre_control import track_centres
from fedbucket.aggregator.strategies.tuning.growing_rates import (
    Progress,
    measure_progress,
    with_growing_rates,
    without_step,
)
from fedbucket.aggregator.strategies.tuning.level_rounds import plan_level_round
from fedbucket.aggregator.strategies.tuning.scale_search import plan_scale_round
from fedbucket.aggregator.strategies.tuning.scoring_rounds import plan_scoring_round
from fedbucket.aggregator.strategies.tuning.statistics import MAX_STATISTIC, compute_mean_noise_sd, read_mean_statistics
from fedbucket.protocol.added_scaling import ScaleQuery
from fedbucket.protocol.centres import CENTRES, Centres
from fedbucket.protocol.clipping import (
    GRADIENT_WEIGHT,
    PHASE,
    STATISTICS_SIZE,
    Clipping,
    read_clipping,
    read_input_query,
)
from fedbucket.protocol.level import LEVEL, Level, count_step_rounds
from fedbucket.protocol.public import read_buffers
from fedbucket.protocol.scoring import is_scoring_round
from fedbucket.protocol.settings import FedAdaptive
from fedbucket.protocol.settings.private_score import count_training_rounds
from fedbucket.protocol.tuning_record import RATES, TUNING, TuningRecord, read_tensor_rates, read_tuning_record

_FALLBACK_CLIP_NORM = 1.0  # if the noise hides the histogram
_NOISE_TAIL = 5.0  # noise alone passes for a remaining gradient with a probability below e⁻⁵


def plan_tuned_round(strategy: FedAdaptive, inputs: Inputs, adam: Optimizer) -> AggregationPlan:
    """Plan a round of any phase. `adam` is the optimizer that the round would have without self-tuning.

    Raises:
        SumNormExceeded: the masked statistics are larger than honest clients can produce.
    """
    if is_scoring_round(inputs.settings, inputs.model.layout):
        return plan_scoring_round(inputs, without_step(adam))
    query = read_input_query(inputs.settings, inputs.model.layout)
    if isinstance(query, ScaleQuery):
        return plan_scale_round(inputs, query, without_step(adam))
    if isinstance(query, Level):
        return plan_level_round(inputs, query, without_step(adam))
    if not inputs.settings.uses_dp:
        return _plan_unclipped_round(inputs, adam)
    record = read_tuning_record(inputs.model.layout.metadata)
    if record is None or inputs.before is None:
        return _plan_histogram_round(inputs, adam)

    rounds = count_step_rounds(inputs.settings, inputs.model.layout)
    round_ = int(inputs.model.layout.metadata["round"])
    clip_norm = read_clipping(inputs.settings, inputs.model.layout).norm
    mean_noise_sd = compute_mean_noise_sd(inputs)
    mean_statistics = read_mean_statistics(inputs)
    statistics = clip_control.StepStatistics.from_mean(mean_statistics, mean_noise_sd)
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
    plan = _plan_step(inputs, adam, progress, query)
    metadata = {**plan.metadata, **_make_metadata(next_clip_norm, record)}
    if query is not None:
        metadata[CENTRES] = track_centres(query, mean_statistics[STATISTICS_SIZE:], mean_noise_sd).model_dump_json()
    if rounds <= round_ + 1 < count_training_rounds(inputs.settings):
        metadata[PHASE] = LEVEL
    return replace(plan, metadata=metadata)


def _plan_unclipped_round(inputs: Inputs, adam: Optimizer) -> AggregationPlan:
    """Plan a round without differential privacy, in which only the learning rates are tuned."""
    if inputs.before is None:
        progress = Progress(dict.fromkeys(inputs.model.layout.tensors, 0.0), momentum_square=0.0, moving_weights=0)
    else:
        progress = measure_progress(inputs.before)
    return _plan_step(inputs, adam, progress, centres=None)


def _plan_step(inputs: Inputs, adam: Optimizer, progress: Progress, centres: Centres | None) -> AggregationPlan:
    round_ = int(inputs.model.layout.metadata["round"])
    optimizer = with_growing_rates(
        adam, progress, round_, count_step_rounds(inputs.settings, inputs.model.layout), _count_trained(inputs)
    )
    rates = read_tensor_rates(inputs.model.layout.metadata)
    if rates is None:
        return stepped_mean(inputs, "examples", optimizer)
    optimizer, rates = adapt_rates(inputs, optimizer, progress, rates, centres.layers if centres else ())
    return replace(stepped_mean(inputs, "examples", optimizer), metadata={RATES: rates.model_dump_json()})


def _plan_histogram_round(inputs: Inputs, adam: Optimizer) -> AggregationPlan:
    clip_norm = clip_control.choose_first_clip_norm(read_mean_statistics(inputs), compute_mean_noise_sd(inputs))
    record = TuningRecord(found_scale=clip_norm is not None)
    plan = stepped_mean(inputs, "examples", without_step(adam))
    return replace(plan, metadata=_make_metadata(clip_norm or _FALLBACK_CLIP_NORM, record), takes_step=False)


def _make_metadata(clip_norm: float, record: TuningRecord) -> dict[str, str]:
    compact_json = "".join(record.to_bytes().decode().split())
    return Clipping(clip_norm, "step").to_metadata() | {TUNING: compact_json}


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
    momentum_norm = min(math.sqrt(progress.momentum_square) / inputs.settings.train.learning_rate, MAX_STATISTIC)
    unexplained_square = max(0.0, momentum_norm**2 - chi_square_limit * momentum_noise**2)
    return clip_control.round_figure(math.sqrt(unexplained_square) / GRADIENT_WEIGHT)
