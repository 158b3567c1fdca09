"""The studies that a script refuses, although its site has agreed to them."""

import math
from collections.abc import Callable
from numbers import Real

from fedbucket.client.assignment import Assignment, Learn
from fedbucket.client.consent import compute_epsilon_at
from fedbucket.client.update import Learned
from fedbucket.protocol.errors import ConsentRefused, SettingsError, TaskError
from fedbucket.protocol.settings import Budget, FederationSettings


def parse_max_epsilon(value: object) -> float | None:
    """Return the argument `max_epsilon` of `connect`; raises SettingsError."""
    if value is None:
        return None
    if isinstance(value, bool) or not isinstance(value, Real) or not 0 < float(value) < math.inf:
        raise SettingsError("connect()", [f"max_epsilon: expected a positive, finite number or None, got {value!r}"])
    return float(value)


def require_epsilon_within(limit: float | None, budget: Budget | None, settings: FederationSettings) -> None:
    """Raise ConsentRefused unless the study's ε is at most `limit`, both at its own δ and at the budget's."""
    if limit is None:
        return
    refusal = (
        f"but this script allows at most ε = {limit:g} (max_epsilon). Name another study in connect(), or change the "
        "limit. Nothing was charged or sent"
    )
    guarantee = settings.guarantee
    if guarantee is None:
        raise ConsentRefused(f"{settings.name} has no differential privacy, {refusal}")
    stated = f"{settings.name} has ε = {guarantee.epsilon:g} ({guarantee.in_words})"
    if guarantee.epsilon > limit:
        raise ConsentRefused(f"{stated}, {refusal}")
    if budget is not None and budget.delta < guarantee.delta:  # a large δ must not make ε look small
        converted = compute_epsilon_at(settings, guarantee, budget.delta)
        if converted is None or converted > limit:
            amount = "unknown" if converted is None else f"{converted:.4g}"
            raise ConsentRefused(f"{stated}, which is {amount} at the budget's δ = {budget.delta:g}, {refusal}")


def require_steps_allowed(settings: FederationSettings) -> None:
    """Raise TaskError if the study takes finished weights, and so neither `train` nor `submit_gradients`."""
    if settings.takes_finished_weights:
        raise TaskError(
            f"{settings.name} does not protect single examples: train the model yourself and call round.submit(), or "
            "create a study with `--epsilon 4 --protect example` or with new_from_model(local_epochs=…). Nothing "
            "was charged or sent"
        )


def learn_if_allowed(check: Callable[[FederationSettings], None], learn: Learn, assignment: Assignment) -> Learned:
    """Run `check` on the settings under which the update would be sent, and then `learn`.

    These settings have passed the consent check. The parent could answer any other reading with different ones.
    """
    check(assignment.settings)
    return learn(assignment)
