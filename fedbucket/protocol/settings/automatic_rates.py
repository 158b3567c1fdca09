"""What a draft gets if it omits a learning rate. Where no rate suits all models, the setting remains required."""

from collections.abc import Mapping
from typing import Any

from fedbucket.protocol.settings.content import find_setting, is_private, set_defaults, uses_sums
from fedbucket.protocol.settings.current_methods import takes_local_steps
from fedbucket.protocol.settings.self_tuning import DEFAULT_RATE, FIXED_TABLE_STRATEGY, should_self_tune
from fedbucket.protocol.settings.train import DEFAULT_LOCAL_RATE

AUTOMATIC_ADAMW: Mapping[str, Any] = {
    "optimizer": "adamw",
    "local_epochs": 2,
    "batch_size": 32,
    "schedule": "linear",
    "weight_decay": 0.01,
}
"""The default `[train]` without privacy."""
SERVER_ADAM: Mapping[str, Any] = {"name": "fedadam", "beta_1": 0.8, "tau": 1e-6}
"""The default `[strategy]` of one gradient step per round."""
ONE_STEP_RATE = 1.0
"""The sites' rate beside `SERVER_ADAM`. They upload the gradient itself, and the coordinator chooses the step."""
TABLE_RATES: Mapping[str, float] = {"classification": 4.0, "regression": 0.75}
"""The sites' rate of a PyTorch table model. Gradient descent at it does not overshoot on rows of norm at most 1."""

_SERVER_OPTIMIZERS = ("fedadam", "fedyogi")


def fill_rates(content: dict[str, Any]) -> None:
    """Give a draft's content the automatic rates, and the method that goes with them, in place."""
    if uses_sums(content):
        return
    train = content.setdefault("train", {})
    if isinstance(train, dict) and "learning_rate" not in train and takes_local_steps(content):
        _fill_local_rate(content, train)
    if find_setting(content, "strategy.name") in _SERVER_OPTIMIZERS:
        set_defaults(content, {"strategy.learning_rate": DEFAULT_RATE})


def _fill_local_rate(content: dict[str, Any], train: dict[str, Any]) -> None:
    has_server_optimizer = find_setting(content, "strategy.name") in _SERVER_OPTIMIZERS
    if not is_private(content) and "table" not in content and not has_server_optimizer and "optimizer" not in train:
        train.update({**AUTOMATIC_ADAMW, **train})

    optimizer = train.get("optimizer", "sgd")
    if optimizer == "adamw" and not is_private(content):
        if train.setdefault("auto_rates", True) is True:
            train["learning_rate"] = DEFAULT_LOCAL_RATE
    elif optimizer == "sgd" and _takes_one_step(content, train):
        _fill_one_step(content, train)


def _takes_one_step(content: Mapping[str, Any], train: Mapping[str, Any]) -> bool:
    """Return whether each site takes one step per round, along its mean gradient."""
    if train.get("local_epochs", 1) != 1 or "batch_size" in train:
        return False
    if not is_private(content):
        return True
    if find_setting(content, "privacy.unit") != "example":
        return False
    return bool(find_setting(content, "privacy.mechanism") == "ornstein-uhlenbeck")


def _fill_one_step(content: dict[str, Any], train: dict[str, Any]) -> None:
    task = find_setting(content, "table.task")
    is_table_model = isinstance(task, str) and task in TABLE_RATES
    if _should_self_tune(content):
        content.setdefault("strategy", {**SERVER_ADAM, "self_tuning": True})
    elif is_table_model:
        content.setdefault("strategy", dict(FIXED_TABLE_STRATEGY))
    elif is_private(content):
        content.setdefault("strategy", dict(SERVER_ADAM))

    if is_table_model:
        train["learning_rate"] = TABLE_RATES[task]
    elif find_setting(content, "strategy.name") in _SERVER_OPTIMIZERS:
        train["learning_rate"] = ONE_STEP_RATE


def _should_self_tune(content: Mapping[str, Any]) -> bool:
    rounds = content.get("rounds")
    has_default_clip_norm = find_setting(content, "privacy.clip_norm") == 1
    return has_default_clip_norm and isinstance(rounds, int) and should_self_tune(rounds)
