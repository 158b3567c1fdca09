"""Show a script the private score of its study's final model."""

from collections.abc import Callable

from fedbucket.learners.results.intervals import Estimate
from fedbucket.learners.results.outsiders import warn_of_outsiders
from fedbucket.networks.tasks.score_results import read_private_score, state_score
from fedbucket.protocol.notices import Code
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.weights import layout


def announce_score(
    settings: FederationSettings,
    final_model: bytes,
    report: Callable[[str], None],
    warn: Callable[[Code, str], None],
    outsiders: tuple[str, ...] = (),
) -> dict[str, Estimate]:
    """Report the score and its warnings, and return its estimates by name; nothing without `private_score`."""
    if not settings.metrics.private_score:
        return {}
    evaluation, notices = read_private_score(settings, layout.layout_of(final_model).metadata, outsiders=outsiders)
    report(str(state_score(settings, evaluation)))
    for notice in (*warn_of_outsiders(settings, outsiders), *notices):
        warn(notice.code, str(notice))
    return evaluation.metrics
