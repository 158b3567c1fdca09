"""Find the learner and the plan of a study that is fitted from bounded sums, and warn about its settings.

The *plan* lists the study's rounds, each with its share of the privacy budget. All parties derive it from the settings.
"""

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, cast

from fedbucket.learners.kinds import kind_named, kind_of
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.settings import FedAvg, FederationSettings, MetricsSettings, StopSettings, TrainSettings
from fedbucket.protocol.settings.federation import DEFAULT_LEARNING_RATE
from fedbucket.table_models.sums.forecast import Forecast
from fedbucket.table_models.sums.learner import StudyParameters, SumLearner
from fedbucket.wording import series

if TYPE_CHECKING:
    from fedbucket.table_models.sums.kind import SumKind


def sum_kind_of(settings: FederationSettings) -> "SumKind":
    """Return the kind of a study whose model is fitted from sums."""
    assert settings.uses_sums, "the settings name a model that is fitted from sums"
    return cast("SumKind", kind_of(settings))


def learner_of(settings: FederationSettings) -> SumLearner:
    """Return the learner of a study that is fitted from sums; raises SettingsError if its table is too wide."""
    return sum_kind_of(settings).learner


def learner_for(study: StudyParameters) -> SumLearner:
    """Return the learner that the study's table names; raises SettingsError if it is not fitted from sums."""
    if not study.table.uses_sums:
        raise SettingsError("table.model", [f"expected a model that is fitted from sums, got {study.table.model!r}"])
    return cast("type[SumKind]", kind_named(study.table.model)).build_learner(study)


def describe_plan(settings: FederationSettings) -> str:
    """Return the plan in one sentence."""
    return sum_kind_of(settings).describe_plan()


def spent_share(settings: FederationSettings, rounds: Sequence[int]) -> float:
    """Return the share of the privacy budget (μ², in Gaussian DP) that a client spends by answering these rounds."""
    if not settings.uses_sums:
        return len(rounds) / settings.rounds
    released = [learner_of(settings).plan[round_] for round_ in rounds]
    training_share = sum(planned.share for planned in released if not planned.held_out)
    held_out_share = sum(planned.share for planned in released if planned.held_out)
    # The two sets of rows are disjoint, so their costs do not add up (parallel composition).
    return min(1.0, max(training_share, held_out_share))


def unused_settings(settings: FederationSettings) -> list[str]:
    """Return a warning about settings that the study's table model, or a client's training script, ignores."""
    if settings.takes_finished_weights:
        return _warn_of_unused_training(settings)
    if settings.table is None or not settings.uses_sums:
        return []
    names = list(_find_unused_settings(settings))
    if not names:
        return []
    return [f'table.model = "{settings.table.model}" does not use ' + ", ".join(names)]


def _warn_of_unused_training(settings: FederationSettings) -> list[str]:
    # `untrained` and `tied` describe the model's tensors, and apply even if a script does the training.
    changed_settings = settings.train.model_dump(exclude={"untrained", "tied"}, exclude_defaults=True)
    if settings.train.learning_rate == DEFAULT_LEARNING_RATE:  # the field is required, so `exclude_defaults` keeps it
        del changed_settings["learning_rate"]
    if not changed_settings:
        return []
    names = series([f"train.{name}" for name in changed_settings])
    return [f"Each site's script does its own training, and ignores {names}. Set that in the scripts instead."]


def _find_unused_settings(settings: FederationSettings) -> Iterator[str]:
    """Yield the names of the settings that differ from their defaults, although this model ignores them."""
    # The secret hold-out rule can derive its key from `train.seed`. The study's own seed then serves as the default
    # below, so that it is never reported.
    uses_seed = settings.table is not None and settings.table.holdout == "secret"
    seed = settings.train.seed if uses_seed else 0
    defaults = {
        "train": TrainSettings(learning_rate=DEFAULT_LEARNING_RATE, seed=seed),
        "strategy": FedAvg(name="fedavg"),
        "stop": StopSettings(),
        "metrics": MetricsSettings(),
    }
    for section, default in defaults.items():
        values = dict(getattr(settings, section))
        for name, default_value in dict(default).items():
            if values.get(name, default_value) != default_value:
                yield f"{section}.{name}"

    # Each `getattr` falls back on the default, because a section may be absent or lack the field.
    is_set_by_name = {
        "round.max_update_norm": settings.round.max_update_norm is not None,
        "privacy.clip_norm": getattr(settings.privacy, "clip_norm", 1) != 1,
        "privacy.debias": getattr(settings.privacy, "debias", "exact") != "exact",
        "secure_aggregation.lattice": getattr(settings.secure_aggregation, "lattice", None) is not None,
        "client.validation_examples": any(entry.validation_examples for entry in settings.client),
    }
    # A regression has similar settings in its own section, and ignores these two.
    if settings.table is not None and settings.table.is_regression:
        is_set_by_name |= {"table.pairs": bool(settings.table.pairs), "table.site_effects": settings.table.site_effects}
    yield from (name for name, is_set in is_set_by_name.items() if is_set)


def forecast_study(settings: FederationSettings, event_rate: float | None = None) -> Forecast:
    """Forecast a study's precision, if the share `event_rate` of its rows has the outcome.

    The forecast is empty unless the study is fitted from sums.

    Example:
        forecast_study(settings, event_rate=0.02).notices
    """
    if settings.uses_sums:
        return sum_kind_of(settings).forecast(event_rate)
    return Forecast()
