"""The rules of `metrics.private_score`, with which a study's last rounds score its final model, covered by ε."""

from collections.abc import Iterator

from fedbucket.protocol.settings.federation_fields import FederationFields
from fedbucket.protocol.settings.self_tuning import MIN_TUNED_ROUNDS

SCORING_ROUNDS = 4
MAX_SCORES = 16
_MIN_ROUNDS = SCORING_ROUNDS + 2  # one finds the clip norm, and one takes a step


def count_training_rounds(settings: FederationFields) -> int:
    """Return the number of rounds before any scoring rounds."""
    if settings.metrics.private_score:
        return settings.rounds - SCORING_ROUNDS
    return settings.rounds


def list_score_conflicts(settings: FederationFields) -> Iterator[str]:
    """Yield the conflicts of `metrics.private_score` and `metrics.scores`."""
    names = settings.metrics.scores
    if not settings.metrics.private_score:
        if names:
            yield "metrics.scores: needs private_score: turn that on, or name no scores"
        return
    if not settings.is_self_tuning:
        yield f"metrics.private_score: needs a private study that tunes itself, but {_explain_no_tuning(settings)}"
    elif settings.rounds < _MIN_ROUNDS:
        yield f"rounds: private_score takes {SCORING_ROUNDS}, so expected at least {_MIN_ROUNDS}, got {settings.rounds}"
    if len(set(names)) < len(names) or len(names) > MAX_SCORES:
        yield f"metrics.scores: expected at most {MAX_SCORES} names, each once"


def _explain_no_tuning(settings: FederationFields) -> str:
    if not settings.uses_dp:
        return "this one has no ε: set epsilon"
    if settings.uses_sums:
        return "this model is fitted from sums: leave out private_score"
    if not settings.protects_examples:
        return 'this one does not protect examples: use the unit "example"'
    if settings.privacy.mechanism == "dp-sgd":
        return "this one uses DP-SGD: use the default mechanism"
    if settings.rounds < MIN_TUNED_ROUNDS:
        return f"this one has rounds = {settings.rounds}: create it with at least {MIN_TUNED_ROUNDS}"
    return "this one has a fixed clip_norm: create it without one, and leave self_tuning on"
