"""The audit of a table model that is fitted from bounded sums, in one round of each kind.

Canaries test the noise: every element of a sum is at the bound in one world and zero in the other. Elements have
independent noise, so one release plays as many games as it has elements. With secure aggregation the score is the
total of as many clients' shares as any readable total contains, each rounded as a masked update is.

Made-up neighbouring data test the bound itself, under the global models of a hostile parent.
"""

import math
from collections.abc import Mapping

import numpy as np

from fedbucket.client.privacy.accounting import epsilon, epsilon_without_masks
from fedbucket.client.privacy.audit import audit, audited_epsilon
from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.client.privacy.mechanisms.bounded_sum import SumMechanism
from fedbucket.client.privacy.noise import Source
from fedbucket.learners.sums.learner import State, SumLearner
from fedbucket.learners.sums.plans import learner_of
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.masking.numbers import sum_fixed_point
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.sums import SUM
from fedbucket.studies.audit.hostile_tables import honest_states, hostile_state, made_up_rows
from fedbucket.studies.audit.result import Audited
from fedbucket.tables.rows.columns import Columns, Split, join_columns, person_weights
from fedbucket.tables.rows.encoding import Floats

_ROWS = 200  # that both worlds share
_PROBES = 40  # global models tried in each round
_GAMES = 100  # in each world, with the data that moved the sum most


def audit_plan(
    settings: FederationSettings, client: str, trials: int, confidence: float, normals: Source, uniforms: Source
) -> list[Audited]:
    """Audit the first round of each kind and size, and the last round.

    Args:
        trials: canaries in each world.
        confidence: with which all bounds hold together.

    Raises:
        SettingsError: the federation has no mechanism, or no such client.
    """
    if mechanism_of(settings, client) is None:
        raise SettingsError(settings.name, ['privacy.mechanism: expected one that adds noise, got "none"'])
    learner = learner_of(settings).for_site(client)
    generator = np.random.default_rng(int(uniforms(1)[0] * 2.0**53))
    first = {(planned.kind, planned.size): round_ for round_, planned in reversed([*enumerate(learner.plan)])}
    rounds = {*first.values(), len(learner.plan) - 1}
    rows = made_up_rows(learner.study.table, _ROWS, generator)
    each = 1 - (1 - confidence) / 2 / len(rounds)
    found = []
    for round_, state in enumerate(honest_states(learner, rows)):
        if round_ in rounds:
            mechanism = mechanism_of(settings, client, round_)
            assert isinstance(mechanism, SumMechanism), "every planned round has this mechanism"
            worlds = _furthest_worlds(learner, round_, state, rows, generator, settings.protects_persons)
            found.append(_audit_round(mechanism, round_, worlds, trials, (confidence, each), normals))
    return found


def _audit_round(
    mechanism: SumMechanism,
    round_: int,
    worlds: Mapping[bool, Floats],
    trials: int,
    confidences: tuple[float, float],
    normals: Source,
) -> Audited:
    """Return the audit of one round. `confidences` are that of the whole audit and that of one bound."""
    privacy = mechanism.privacy
    size = mechanism.planned.size
    apart = worlds[True] - worlds[False]

    def canaries(value: float) -> Floats:
        releases = [_released(mechanism, np.full(size, value), normals) for _ in range(math.ceil(trials / size))]
        return np.concatenate(releases)[:trials]

    def play(present: bool) -> float:
        return float(_released(mechanism, worlds[present], normals) @ apart)

    absent = -1.0 if privacy.adjacency == "replace-one" else 0.0
    return Audited(
        privacy.unit,
        privacy.adjacency,
        privacy.delta,
        claimed=epsilon(mechanism.events, privacy.delta),
        confidence=confidences[0],
        found=audited_epsilon(canaries(1.0), canaries(absent), privacy.delta, confidences[1]),
        trained=audit(play, _GAMES, privacy.delta, confidences[1]),
        trainings=_GAMES,
        if_masks_fail=epsilon_without_masks(mechanism.events, privacy.delta),
        round=(round_, mechanism.planned.kind),
        largest_move=float(np.linalg.norm(apart)),
    )


def _released(mechanism: SumMechanism, values: Floats, normals: Source) -> Floats:
    """Return the most that the parent can read of a client's sum."""
    if mechanism.settings.secure_aggregation is None:
        return mechanism.release({SUM: values}, normals)[0][SUM]
    step = sum_fixed_point(mechanism.settings, mechanism.planned).step
    shares = (
        mechanism.release_share({SUM: values * (index == 0)}, normals)[0][SUM]
        for index in range(mechanism.event.shared_by)
    )
    return step * sum((np.floor(share / step + 0.5) for share in shares), np.zeros(len(values)))


def _furthest_worlds(
    learner: SumLearner, round_: int, honest: State, rows: Columns, generator: np.random.Generator, per_person: bool
) -> Mapping[bool, Floats]:
    """Return the sums with and without one more unit, for the model and the unit that move the sum most."""
    tried = []
    for state in (honest, *(hostile_state(honest, generator) for _ in range(_PROBES))):
        count = int(generator.choice([1, 5, 100])) if per_person else 1
        unit = made_up_rows(learner.study.table, count, generator, extreme=0.2)
        more = join_columns([Columns(unit.values, person_weights(np.zeros(count, np.int64))), rows])
        tried.append({each is more: learner.row_sum(round_, state, Split(each, each)) for each in (rows, more)})
    return max(tried, key=lambda sums: np.nan_to_num(np.linalg.norm(sums[True] - sums[False]), nan=np.inf))
