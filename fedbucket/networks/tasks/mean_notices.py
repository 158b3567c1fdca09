"""What a study's author and its sites are told about the mean of local Adam steps (`protocol.moment_weights`)."""

from collections.abc import Iterator, Mapping

from fedbucket.networks.tasks.local_rates import chooses_local_rates, may_share_moments
from fedbucket.networks.tasks.site_steps import FINE_TUNING_STEPS, MAX_RATE_FACTOR, MAX_REPEATS, has_unequal_steps
from fedbucket.protocol.moment_weights import (
    OWN_TRAINING,
    PLAIN_MEAN,
    PRETRAINED,
    allows_moment_weights,
    asks_for_moment_weights,
    follows_version_2,
    follows_version_3,
    limits_influence,
)
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.weights.layout import Layout

PLAIN_MEAN_BIAS = "Where the sites differ, predicted risks can be biased, and skewed classes cost accuracy."


def disclose_moment_weights(settings: FederationSettings) -> tuple[str, ...]:
    """Return what the moment weights cost and reveal, for a reader who has only the settings."""
    if not allows_moment_weights(settings):
        return ()
    if not follows_version_2(settings):  # a stored study
        return (describe_uploads(settings),)
    return (describe_uploads(settings), *describe_version_2(settings))


def describe_version_2(settings: FederationSettings) -> Iterator[str]:
    """Yield the rules of `train.fedavg_version` 2 and 3, for a site that reviews the study."""
    yield (
        "Those sizes weight the mean of all trained weights, except an embedding table that only looks up rows. "
        "Any batch normalisation uses its averaged statistics in the last quarter of the rounds."
    )
    if follows_version_3(settings) and chooses_local_rates(settings):
        yield (
            "If all of it is pretrained, it already does so from the second round of training on. If any is, a site "
            f"repeats its examples up to {FINE_TUNING_STEPS} steps per round, but at most {MAX_REPEATS} times."
        )
    if has_unequal_steps(settings):
        yield (
            f"A site below the mean size repeats its examples, for up to {MAX_REPEATS} times its own steps. "
            f"Each site's learning rate is scaled to even out the rest, by a factor of at most {MAX_RATE_FACTOR}."
        )


def note_pretrained_mean(metadata: Mapping[str, str]) -> list[Notice]:
    """Return a note if a global model has the plain mean because of its pretrained weights."""
    if metadata.get(PLAIN_MEAN) != PRETRAINED:
        return []
    sentence = "Pretrained weights get the plain mean, which does not correct the bias of the sites' Adam."
    remedy = "Compare the predicted with the observed events. A new study corrects it."
    return [Notice("proposed-setting", sentence, PLAIN_MEAN_BIAS, remedy)]


def describe_uploads(settings: FederationSettings) -> str:
    """Return what the moment weights cost and reveal, in a study that has them."""
    seen = "them for each site" if settings.secure_aggregation is None else "only their sum over the sites"
    return (
        "Each update also holds the size of each weight's gradients, which doubles the uploads. "
        f"The coordinator sees {seen}."
    )


def warn_of_plain_mean(settings: FederationSettings, model: Layout) -> list[Notice]:
    """Return a warning if a study's sites train by Adam, and its mean lacks the weights without being told to."""
    if model.metadata.get(PLAIN_MEAN) == OWN_TRAINING or len(settings.client) == 1:
        return []
    if asks_for_moment_weights(settings) and limits_influence(settings):
        cause = "round.max_update_norm" if settings.strategy.takes_sums else f'the strategy "{settings.strategy.name}"'
        sentence = f"With {cause}, the study cannot correct the bias of the sites' Adam (train.moment_weights)."
        remedy = 'With train.optimizer = "sgd", the bias is smaller. Tune its learning_rate, from about 0.03.'
        return [Notice("biased-method", sentence, PLAIN_MEAN_BIAS, remedy)]
    if may_share_moments(settings) and not settings.train.moment_weights:
        sentence = "train.shared_moments does not correct the bias of the sites' Adam."
        remedy = "A new study corrects it."
        return [Notice("superseded-method", sentence, "Where the sites differ, predicted risks can be biased.", remedy)]
    return []
