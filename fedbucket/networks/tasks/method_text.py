"""Describe a study's federated training, from its settings, for the methods paragraph of its report.

In an *external* study, the sites train with their own scripts instead of a task. Unless such a study takes finished
weights, fedbucket itself takes the training steps, and the scripts supply the model and the examples.
"""

from collections.abc import Iterator, Mapping

from fedbucket.learners.results.names import Names
from fedbucket.networks.tasks.local_rates import choose_damping, chooses_local_rates, describe_rates
from fedbucket.networks.tasks.site_steps import FINE_TUNING_STEPS, MAX_RATE_FACTOR, MAX_REPEATS, has_unequal_steps
from fedbucket.protocol.masking.numbers import count_honest_clients
from fedbucket.protocol.moment_weights import follows_version_2, follows_version_3
from fedbucket.protocol.settings import TITLES, FederationSettings, TrainSettings
from fedbucket.protocol.settings.self_tuning import DEFAULT_RATE, has_current_tuning
from fedbucket.wording import count, format_compact, series

_STRATEGIES = {
    "fedavg": "federated averaging (FedAvg)",
    "fedavgm": "federated averaging with server momentum (FedAvgM)",
    "fedadam": "FedAdam",
    "fedyogi": "FedYogi",
    "fedadagrad": "FedAdagrad",
    "median": "the coordinate-wise median of the updates",
    "trimmed-mean": "the trimmed mean of the updates",
    "multi-krum": "Multi-Krum",
}


def describe_training(
    settings: FederationSettings,
    local_rates: Mapping[str, float] | None = None,
    shared_moments: bool = False,
    moment_weights: bool = False,
) -> Iterator[str]:
    """Yield the sentences that describe the model, the rounds, local training, clipping and privacy.

    Args:
        local_rates: the rates that `train.auto_rates` has chosen, from `group_rates`.
        shared_moments: whether the model was allowed to share second moments.
        moment_weights: whether the mean had the weights of `train.moment_weights`.
    """
    table = settings.table
    train = settings.train
    names = Names(settings)
    if table is None:
        model = "the model"
    else:
        model = f"a {table.model} model of {names.phrase(table.target)} on {names.list_inputs()}"
    strategy = _name_strategy(settings)
    sample = ""
    if settings.round.sample:
        sample = f", each with {settings.round.sample} sites drawn at random"
    yield f"We trained {model} by {strategy}, in up to {count(settings.rounds, 'round')}{sample}."
    yield from _describe_server_optimizer(settings)
    yield _describe_local_training(settings, local_rates)
    if not settings.is_external or train.has_script_epochs:
        yield from _describe_optimizer_options(train)
        yield from _describe_moments(shared_moments, moment_weights)
        if moment_weights and follows_version_2(settings):
            yield from _describe_version_2(settings)
        if local_rates and not moment_weights and choose_damping(settings, settings.rounds - 1):
            yield "In the last quarter of the rounds, a third of the first rate was added to Adam's denominator."
        if local_rates:
            yield "Any output layer for large numeric targets was centred, and its rate scaled by the mean error."
        if train.gradient_clip is not None:
            yield f"The gradient of each step was clipped to an L2 norm of {format_compact(train.gradient_clip)}."
        yield from _describe_memory_savings(train)
    if settings.is_external and not settings.takes_finished_weights:
        yield "Each site supplied the model and its examples from its own script, which the study did not record."
    if settings.round.max_update_norm is not None:
        yield f"Updates were limited to an L2 norm of {format_compact(settings.round.max_update_norm)}."
    yield from _describe_privacy(settings)


def _name_strategy(settings: FederationSettings) -> str:
    name = settings.strategy.name
    if name == "fedavg" and settings.guarantee is not None:
        return "averaging the sites' noised updates"  # the manual keeps "FedAvg" for training without privacy
    return _STRATEGIES.get(name, name)


def _describe_moments(shared_moments: bool, moment_weights: bool) -> Iterator[str]:
    if moment_weights:
        yield "In each weight's mean, the sites were also weighted by their Adam denominators (Wang et al. 2021)."
    if shared_moments and moment_weights:
        yield (
            "Under a cross-entropy loss, the weights of a linear output layer with several outputs shared Adam's "
            "second moment, at 1.5 times the rate."
        )
    elif shared_moments:
        yield (
            "Under a cross-entropy loss, the weights of each convolution and of the output layer shared Adam's "
            "second moment, at 1.5 times the rate. A dense network with one output was exempt."
        )


def _describe_version_2(settings: FederationSettings) -> Iterator[str]:
    yield "Any embedding table that served only to look up rows was averaged without the denominators."
    yield "In the last quarter of the rounds, any batch normalisation used its averaged statistics (Zhong et al. 2023)."
    if follows_version_3(settings) and chooses_local_rates(settings):
        yield (
            "A network whose batch normalisation was all pretrained did so from its second round of training on, and "
            "its rates rose over the first steps of each round. Pretrained batch normalisation, and any layer before "
            "it, had rates in proportion to their weights instead of the rate above. With such layers, sites "
            f"repeated their examples up to {FINE_TUNING_STEPS} steps per round, but at most {MAX_REPEATS} times."
        )
        yield "If a linear model had over two outputs, its rate was raised at any site whose inputs were mostly 0."
    if has_unequal_steps(settings):
        yield (
            "Sites below the mean size repeated their examples up to the mean number of steps, but for at most "
            f"{MAX_REPEATS} times their own. Each site's learning rate was multiplied by a factor of at most "
            f"{MAX_RATE_FACTOR}, to give all sites the same sum of rates in a round."
        )


def _describe_privacy(settings: FederationSettings) -> Iterator[str]:
    guarantee = settings.guarantee
    if guarantee is None:
        return
    mechanism = TITLES[guarantee.mechanism]
    clip_norm = format_compact(guarantee.clip_norm)
    if guarantee.unit == "client":
        yield f"Each site's update was clipped to an L2 norm of {clip_norm}, and protected by {mechanism}."
    elif guarantee.mechanism == "ornstein-uhlenbeck" and settings.train.local_epochs > 1:
        # Several steps on a convex model bound the inputs instead of the gradients: see `pytorch.privacy.convex`.
        yield f"Each example's input was limited to an L2 norm of 1, and the update was protected by {mechanism}."
    elif settings.is_self_tuning:
        yield (
            "One round before training measured a histogram of the gradients' norms. Each example's gradient "
            "was clipped to an L2 norm that followed two statistics of the clipping. Gradients, histogram and "
            f"statistics were protected together by {mechanism}."
        )
        if has_current_tuning(settings):
            yield "Any new linear layers of PyTorch were centred on their mean inputs, which had the same protection."
    else:
        yield f"Each example's gradient was clipped to an L2 norm of {clip_norm}, and protected by {mechanism}."
    if settings.shares_noise:
        honest_sites = count_honest_clients(settings)
        yield f"Each site added a share of the noise, and any {honest_sites} sites together added all of it."
    elif settings.secure_aggregation is not None:
        yield "Each site added all of its noise before masking, so ε did not depend on secure aggregation."


def _describe_memory_savings(train: TrainSettings) -> Iterator[str]:
    if train.micro_batch is not None:
        yield f"Gradients were accumulated over at most {count(train.micro_batch, 'example')} at a time."
    if train.precision == "bfloat16":
        yield "Training used mixed precision with bfloat16."


def _describe_server_optimizer(settings: FederationSettings) -> Iterator[str]:
    symbols = {"momentum": "momentum", "beta_1": "β₁", "beta_2": "β₂", "tau": "τ", "weight_decay": "weight decay"}
    values = settings.strategy.model_dump()
    if "learning_rate" in values:
        others = [f"{symbol} = {format_compact(values[name])}" for name, symbol in symbols.items() if name in values]
        learning_rate = format_compact(values["learning_rate"])
        if has_current_tuning(settings) and values["learning_rate"] == DEFAULT_RATE:
            yield f"The server optimizer had {series(others)}, and chose its first rates from the initial model."
        else:
            yield f"The server optimizer had a learning rate of {learning_rate}, with {series(others)}."
    if has_current_tuning(settings):
        yield "Each tensor had its own rate, which adapted to its progress. All rates fell towards 0 at the end."
    elif settings.has_growing_rates:
        yield (
            "Each tensor's rate was raised from there, according to the model's size and the distance that the tensor "
            "had moved. All rates fell towards 0 at the end."
        )


def _describe_optimizer_options(train: TrainSettings) -> Iterator[str]:
    """Yield a sentence on the options of the local optimizer, if any is set."""
    options = []
    if train.momentum:
        options.append(f"a momentum of {format_compact(train.momentum)}")
    if train.weight_decay:
        options.append(f"a weight decay of {format_compact(train.weight_decay)}")
    if train.proximal_mu:
        options.append(f"a FedProx penalty with μ = {format_compact(train.proximal_mu)}")
    if train.schedule != "constant":
        options.append(f"a {train.schedule} decay of the learning rate")
    if train.warmup_rounds:
        options.append(f"a warm-up of {count(train.warmup_rounds, 'round')}")
    if options:
        yield f"The local optimizer was configured with {series(options)}."


def _describe_local_training(settings: FederationSettings, local_rates: Mapping[str, float] | None) -> str:
    """Return the sentence on how each site trains within a round."""
    if settings.takes_finished_weights:
        return "Each site trained with its own code, which the study did not record."
    train = settings.train
    probability = getattr(settings.privacy, "sampling_probability", None)
    rate = f"a learning rate of {format_compact(train.learning_rate)}"
    if local_rates:
        rate = f"a first learning rate of {describe_rates(local_rates)}"
    if probability is not None and settings.samples_rounds:
        return (
            "In each round, every site took one gradient step on a secret Poisson sample of its training examples, "
            f"with a sampling probability of {format_compact(probability)} and {rate}."
        )
    is_per_example = settings.guarantee is not None and settings.guarantee.unit == "example"
    is_private_step = is_per_example and probability is None and train.local_epochs == 1
    if is_private_step or train.exact_updates == "one-step":
        return f"In each round, every site took one gradient step on all its training examples, with {rate}."

    if probability is not None:  # DP-SGD, which draws a sample for each of a round's steps
        batches = f"Poisson batches with a sampling probability of {format_compact(probability)}"
    elif train.batch_size is None:
        batches = "full batches"
    else:
        batches = f"batches of {train.batch_size}"
    return (
        f"The settings of local training were {count(train.local_epochs, 'epoch')} per round, {batches}, the optimizer "
        f"{train.optimizer} and {rate}."
    )
