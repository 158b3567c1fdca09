"""The plan of a federation whose table model is fitted from bounded sums. All parties derive it from the settings."""

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import lru_cache

from fedbucket.exchange.masking.numbers import client_noise_sd
from fedbucket.exchange.settings import FedAvg, FederationSettings, MetricsSettings, StopSettings, TrainSettings
from fedbucket.exchange.settings.federation import UNUSED_RATE
from fedbucket.exchange.sums import SumRound
from fedbucket.learners.sum_learner import Study, SumLearner

_PURPOSES = {
    "ranges": "to learn ranges",
    "marginals": "to count values",
    "histograms": "to count values",
    "moments": "to standardise columns",
    "gram": "to measure correlations",
    "curves": "to count events",
    "fit": "to fit",
    "evaluation": "to evaluate on held-out rows",
}


def study_of(settings: FederationSettings) -> Study:
    """Return the public quantities of a federation with `uses_sums`."""
    assert settings.table is not None, "only a table model is fitted from sums"
    whole_budget, coverage = SumRound("", 1, 1.0), settings.asked / len(settings.client)
    noise_sd = client_noise_sd(settings, whole_budget) * math.sqrt(settings.asked) / coverage
    return Study(settings.table, settings.rounds, sum(entry.examples for entry in settings.client), noise_sd)


def learner_of(settings: FederationSettings) -> SumLearner:
    """Return the learner of a federation with `uses_sums`; raises SettingsError if its table is too wide."""
    return _cached_learner(settings.to_bytes())


def learner_for(study: Study) -> SumLearner:
    """Return the learner that the study's table names."""
    # Imported here, so that a function that serves only PyTorch tasks does not load them.
    if study.table.model == "statistics":
        from fedbucket.learners.statistics.learner import StatisticsLearner

        return StatisticsLearner(study)
    if study.table.is_regression:
        from fedbucket.learners.regression.exact import ExactLearner
        from fedbucket.learners.regression.private import PrivateLearner

        return PrivateLearner(study) if study.noise_sd else ExactLearner(study)
    from fedbucket.learners.additive.learner import AdditiveLearner

    return AdditiveLearner(study)


def planned_round(settings: FederationSettings, round_: int) -> SumRound | None:
    """Return one round of the plan; None for a federation that averages trained weights."""
    return learner_of(settings).plan[round_] if settings.uses_sums else None


def spent_share(settings: FederationSettings, rounds: Sequence[int]) -> float:
    """Return the share of μ² that a client has spent after releasing in these rounds."""
    if not settings.uses_sums:
        return len(rounds) / settings.rounds
    planned = [learner_of(settings).plan[round_] for round_ in rounds]
    return min(1.0, max(sum(each.share for each in planned if each.held_out == side) for side in (False, True)))


def describe_plan(settings: FederationSettings) -> str:
    """Return the plan in one sentence."""
    kinds = Counter(planned.kind for planned in learner_of(settings).plan)
    return f"{settings.total_rounds} rounds: {', '.join(f'{n} {_PURPOSES[kind]}' for kind, n in kinds.items())}"


def unused_settings(settings: FederationSettings) -> list[str]:
    """Return a warning if settings were given that the federation's table model does not read."""
    if settings.table is None or not settings.uses_sums or not (names := list(_unused(settings))):
        return []
    return [f'table.model = "{settings.table.model}" does not use ' + ", ".join(names)]


def _unused(settings: FederationSettings) -> Iterator[str]:
    defaults = {
        "train": TrainSettings(learning_rate=UNUSED_RATE),
        "strategy": FedAvg(name="fedavg"),
        "stop": StopSettings(),
        "metrics": MetricsSettings(),
    }
    for section, default in defaults.items():
        given = dict(getattr(settings, section))
        yield from (f"{section}.{name}" for name, value in default if given.get(name, value) != value)
    others = {
        "round.max_update_norm": settings.round.max_update_norm is not None,
        "privacy.clip_norm": getattr(settings.privacy, "clip_norm", 1) != 1,
        "privacy.debias": getattr(settings.privacy, "debias", "exact") != "exact",
        "secure_aggregation.lattice": getattr(settings.secure_aggregation, "lattice", None) is not None,
        "client.validation_examples": any(entry.validation_examples for entry in settings.client),
    }
    yield from (name for name, is_given in others.items() if is_given)


@lru_cache(maxsize=8)  # every step of every round asks for it
def _cached_learner(settings: bytes) -> SumLearner:
    return learner_for(study_of(FederationSettings.from_bytes(settings, "federation.json")))
