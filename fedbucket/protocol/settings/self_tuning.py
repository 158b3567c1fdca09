"""The rules of `strategy.self_tuning`: which settings it needs, and when a new study uses it."""

from collections.abc import Iterator, Mapping
from typing import Any

from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings.federation_fields import FederationFields
from fedbucket.protocol.settings.strategy import FedAdaptive
from fedbucket.wording import series

SELF_TUNING = "strategy.self_tuning"
TUNING_VERSION = 2  # of new studies
DEFAULT_RATE = 0.015  # with this `strategy.learning_rate`, version 2 chooses each tensor's first rate
MIN_TUNED_ROUNDS = 20  # with fewer rounds, the clip norm and the learning rates have no time to adapt
MANY_CLASSES = 3  # from this number of classes on, a fixed clip norm harms a classifier's calibration, not its accuracy
FIXED_CLIPPING_BIAS = (
    "With a fixed clip norm and learning rate, the predicted risks of rare events and the predictions of large values "
    "can be far too low."
)
TURN_ON_TUNING = f"A new study can tune itself: set {SELF_TUNING} = true and privacy.clip_norm = 1, with 100 rounds."

FIXED_TABLE_STRATEGY = {"name": "fedavgm", "momentum": 0.7}  # as `new` writes it for a PyTorch table model
_FEW_WEIGHTS = 100  # a smaller model, such as a linear one, starts at a higher rate, because each weight must move far
_MAX_RAISED_RATE = 0.12
_REQUIRED: Mapping[str, str | int] = {
    "privacy.mechanism": "ornstein-uhlenbeck",
    "privacy.unit": "example",
    "privacy.debias": "exact",
    "privacy.clip_norm": 1,  # the bound on an example's uploaded vector, in which the gradient is already rescaled
    "train.local_epochs": 1,
    "strategy.name": "fedadam",
    "strategy.weights": "examples",
}


def should_self_tune(rounds: int, clip_norm: float | None = None, classes: int | None = None) -> bool:
    """Return whether a new study of one private step per round tunes itself. No data enter this decision.

    Args:
        clip_norm: the clip norm that the user has chosen, if any.
        classes: the number of classes, to ask instead whether a classifier needs self-tuning for its accuracy.
    """
    if clip_norm is not None or rounds < MIN_TUNED_ROUNDS:
        return False
    return classes is None or classes < MANY_CLASSES


def choose_first_rate(learning_rate: float, weights: int) -> float:
    """Return the rate from which all tensors start, in a model with this many trained weights."""
    raised_rate = learning_rate * _FEW_WEIGHTS / max(1, weights)
    return max(learning_rate, min(raised_rate, _MAX_RAISED_RATE))


def has_current_tuning(settings: FederationFields) -> bool:
    """Return whether a study tunes itself by today's method, so that a report can describe a stored one."""
    strategy = settings.strategy
    return isinstance(strategy, FedAdaptive) and strategy.self_tuning and strategy.tuning_version == TUNING_VERSION


def can_fit_scales(settings: FederationFields) -> bool:
    """Return whether a study's rounds may fit a `Standardize` layer (`protocol.scales`)."""
    if settings.has_growing_rates:
        return True
    is_plain_task = not (settings.uses_dp or settings.takes_finished_weights or settings.uses_sums)
    return is_plain_task and settings.strategy.name == "fedavg"


def has_fixed_tuning(settings: FederationFields) -> bool:
    """Return whether a study takes one private step per round with FedAdam, but does not tune itself."""
    if settings.is_self_tuning or settings.uses_sums or not settings.protects_examples:
        return False
    is_one_step = settings.privacy.mechanism == "ornstein-uhlenbeck" and settings.train.local_epochs == 1
    return is_one_step and settings.strategy.name == "fedadam"


def list_tuning_conflicts(settings: FederationFields) -> Iterator[str]:
    """Yield the reasons why these settings cannot have self-tuning."""
    remedy = f"change it, or set {SELF_TUNING} = false"
    if settings.uses_sums:
        yield f"{SELF_TUNING}: this table model is fitted from sums, and not from gradients: remove it"
    if settings.rounds < 2:
        yield f"rounds: self-tuning takes no step in the first round, so expected at least 2: {remedy}"
    for path, required in _REQUIRED.items():
        section, name = path.split(".")
        if section == "privacy" and not settings.uses_dp:
            continue
        value = getattr(getattr(settings, section), name, required)  # another mechanism lacks some of the settings
        if value != required:
            yield f"{path}: self-tuning needs {required!r}, got {value!r}: {remedy}"


def drop_conflicting_tuning(
    content: Mapping[str, Any], changes: Mapping[str, Any]
) -> tuple[dict[str, Any], tuple[Notice, ...]]:
    """Return a federation.toml's content without self-tuning, and a warning, if the `changes` of `--set` conflict.

    Self-tuning stays if the changes name it, so that validation reports the conflict.
    """
    strategy = content.get("strategy")
    if not isinstance(strategy, dict) or strategy.get("self_tuning") is not True or SELF_TUNING in changes:
        return dict(content), ()
    conflicts = [f"{path}={value}" for path, value in changes.items() if _is_conflicting_change(path, value)]
    if not conflicts:
        return dict(content), ()
    tuning_paths = (SELF_TUNING, "strategy.tuning_version")
    fixed_strategy = {name: value for name, value in strategy.items() if f"strategy.{name}" not in tuning_paths}
    if "table" in content:
        fixed_strategy = dict(FIXED_TABLE_STRATEGY)
    is_private = changes.get("privacy.mechanism") != "none"
    detail = FIXED_CLIPPING_BIAS if is_private else "The learning rate is fixed."
    notice = Notice("biased-method", f"Self-tuning is off, because of {series(conflicts)}.", detail)
    return {**content, "strategy": fixed_strategy}, (notice,)


def _is_conflicting_change(path: str, value: Any) -> bool:
    if path in ("privacy.clip_norm", "strategy.momentum"):
        return True
    if path == "rounds":
        return isinstance(value, int) and not should_self_tune(value)
    if isinstance(value, dict):  # a whole section
        return any(_is_conflicting_change(f"{path}.{name}", part) for name, part in value.items())
    return path in _REQUIRED and value != _REQUIRED[path]
