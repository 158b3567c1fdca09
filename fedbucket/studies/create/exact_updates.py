"""The method of a script's study without noise, which sites answer with `round.train` (`train.exact_updates`)."""

from dataclasses import dataclass, replace

from fedbucket.protocol.errors import SettingsError
from fedbucket.studies.create.methods import LOCAL_ADAMW, LOCAL_SGD, Method, StudyOptions, choose_one_step

_MICRO_BATCH = 256  # bounds the memory of a full-batch step
_LOCAL_METHODS = {"adamw": LOCAL_ADAMW, "sgd": LOCAL_SGD}
_NEEDS_NO_EPSILON = (
    "local epochs have no noise: pass epsilon=None. For several private steps per round, use a task with DP-SGD: "
    "`fedbucket new STUDY --mechanism dp-sgd`"
)


@dataclass(frozen=True)
class LocalEpochs:
    """The options of FedAvg. None takes the default."""

    epochs: int
    batch_size: int | None = None
    proximal: float | None = None
    optimizer: str | None = None


def read_local_epochs(
    epsilon: float | None,
    epochs: int | None,
    batch_size: int | None,
    proximal: float | None,
    optimizer: str | None = None,
) -> LocalEpochs | None:
    """Return the options of a Python call, or None without local epochs; raises SettingsError."""
    if epochs is None:
        for name, value in {"batch_size": batch_size, "proximal": proximal, "optimizer": optimizer}.items():
            if value is not None:
                raise SettingsError(name, ["applies only to FedAvg: add epsilon=None, local_epochs=1, or leave it out"])
        return None
    if epsilon is not None:
        raise SettingsError("local_epochs", [_NEEDS_NO_EPSILON])
    if optimizer not in (None, *_LOCAL_METHODS):
        raise SettingsError("optimizer", [f'expected the name "adamw" or "sgd", got {optimizer!r}'])
    return LocalEpochs(epochs, batch_size, proximal, optimizer)


def choose_exact_method(options: StudyOptions, local: LocalEpochs | None) -> Method:
    """Return FedAvg with local epochs or, without them, the private default's one step; raises SettingsError."""
    if options.clip_norm is not None:
        raise SettingsError("clip_norm", ["without an ε, nothing is clipped: leave it out"])
    if options.sampling_probability not in (None, 1):
        raise SettingsError("sampling_probability", ["without an ε, every round uses all examples: leave it out"])
    if local is None:
        method = choose_one_step(options)
        return replace(method, train={"exact_updates": "one-step", **method.train, "micro_batch": _MICRO_BATCH})

    if options.self_tuning:
        raise SettingsError("self_tuning", ["applies to one step per round, and not to local_epochs: leave it out"])
    if local.optimizer == "sgd" and options.learning_rate is None:
        raise SettingsError("learning_rate", ['no rate of "sgd" suits all models: pass one, and try 0.03 first'])
    method = _LOCAL_METHODS[local.optimizer or "adamw"]
    train = {"exact_updates": "local-epochs", **method.train}
    train["local_epochs"] = local.epochs
    train["proximal_mu"] = local.proximal
    if local.batch_size is not None:
        train["batch_size"] = local.batch_size
    return replace(method, train=train)
