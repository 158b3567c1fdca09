"""Tell from a private study's released figures that its final model has learned nothing."""

from collections.abc import Mapping

from fedbucket.networks.tasks.score_estimates import estimate_score
from fedbucket.protocol.scoring import read_score_record
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.tuning_record import read_tuning_record

CLEAR_MASS = 3  # standard deviations of the noise

_NO_STEP = "The study ended before its first training step, so the model is untrained."
_NO_GRADIENTS = (
    "No round showed gradients above the noise, so the model has learned nothing. Check the sites' logs for examples "
    "that failed. Otherwise, a new study needs more examples or a larger ε."
)
_AT_CHANCE = (
    "By its private score, the model does no better than always predicting the most frequent class. Rehearse a new "
    "study with fewer weights, more examples or a larger ε."
)


def explain_failed_training(settings: FederationSettings, metadata: Mapping[str, str]) -> str | None:
    """Return why a self-tuning study's final model, with these metadata, is of no use; None if nothing shows it."""
    assert settings.guarantee is not None, "only a private study releases these figures"
    record = read_tuning_record(metadata)
    if record is None or not record.clip_norms:
        return _NO_STEP
    if not record.found_scale and record.recent_mass < CLEAR_MASS * record.recent_noise:
        return _NO_GRADIENTS
    if not settings.metrics.private_score or settings.metrics.scores:  # own scores have no known meaning
        return None
    scored = read_score_record(settings, metadata)
    if metadata.get("round") != str(settings.rounds) or not scored.rounds:
        return None
    return _AT_CHANCE if estimate_score(scored, (), settings.guarantee.round_sampling_rate).is_at_chance else None
