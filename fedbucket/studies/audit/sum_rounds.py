"""Audit the privacy of a table model that is fitted from bounded sums. One round of each kind is tested.

*Canaries*, planted contributions that the attacker tries to detect, test the noise. Every element of a sum equals the
sensitivity bound in one data set, and zero in its neighbour (under replace-one, minus the bound). Elements have
independent noise, so each gives the attacker one attempt at detection, a *trial*. With secure aggregation, the attacker
sees a total to which as few honest clients have added noise as the guarantee allows. Each client's part is rounded to
fixed point, like a masked update.

Two synthetic data sets that differ in one *unit* (a row or a person) test the sensitivity bound itself, under the
global models of a hostile parent. A client's sum depends on the global model, and the bound must hold even if that
model's tensors are scaled, shuffled, random or not finite.
"""

import math
from typing import NamedTuple

import numpy as np

from fedbucket.client.privacy.accounting import epsilon, epsilon_without_masks
from fedbucket.client.privacy.audit import audit, audited_epsilon
from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.client.privacy.mechanisms.bounded_sum import SumMechanism
from fedbucket.client.privacy.noise import NoiseSource
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.masking.numbers import sum_fixed_point
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.sums import SUM
from fedbucket.studies.audit.hostile_tables import generate_rows, honest_states, hostile_state
from fedbucket.studies.audit.result import Audited
from fedbucket.table_models.sums.learner import State, SumLearner
from fedbucket.table_models.sums.plans import learner_of
from fedbucket.tables.rows.columns import Columns, Split, join_columns, person_weights
from fedbucket.tables.rows.encoding import Floats

_ROWS = 200  # rows that both neighbouring data sets have
_PROBES = 40  # hostile global models that are tried in each round
_RELEASES = 100  # releases per data set, for the pair of data sets whose sums differ most
_ROWS_PER_PERSON = (1, 5, 100)  # the possible sizes of the extra unit, if it is a person
_EXTREME_SHARE = 0.2  # the share of the extra unit's numeric cells that have extreme values


class _NeighbouringSums(NamedTuple):
    """A round's sum without and with one more row or person."""

    without_unit: Floats
    with_unit: Floats


def audit_plan(
    settings: FederationSettings,
    client: str,
    trials: int,
    confidence: float,
    normals: NoiseSource,
    uniforms: NoiseSource,
) -> list[Audited]:
    """Audit the first round of each kind and size, and the last round.

    Args:
        trials: the number of trials with a canary. As many are run without one.
        confidence: the probability that all lower bounds hold together.
        normals: standard normal draws, for the mechanism's noise.
        uniforms: uniform draws, to seed the synthetic data and the hostile models.

    Raises:
        SettingsError: the federation has no mechanism, or no such client.
    """
    if mechanism_of(settings, client) is None:
        raise SettingsError(settings.name, ['privacy.mechanism: expected one that adds noise, got "none"'])
    learner = learner_of(settings).for_site(client)
    seed = int(uniforms(1)[0] * 2.0**53)  # a uniform float64 has 53 random bits
    generator = np.random.default_rng(seed)
    rounds = _choose_rounds(learner)
    rows = generate_rows(learner.study.table, _ROWS, generator)
    confidence_per_bound = 1 - (1 - confidence) / 2 / len(rounds)  # Bonferroni, for two bounds per round

    audits = []
    for round_, state in enumerate(honest_states(learner, rows)):
        if round_ not in rounds:
            continue
        mechanism = mechanism_of(settings, client, round_)
        assert isinstance(mechanism, SumMechanism), "every planned round has this mechanism"
        sums = _find_furthest_sums(learner, round_, state, rows, generator, settings.protects_persons)
        audits.append(_audit_round(mechanism, round_, sums, trials, confidence, confidence_per_bound, normals))
    return audits


def _choose_rounds(learner: SumLearner) -> set[int]:
    first_rounds: dict[tuple[str, int], int] = {}
    for round_, planned in enumerate(learner.plan):
        first_rounds.setdefault((planned.kind, planned.size), round_)
    last_round = len(learner.plan) - 1
    return {*first_rounds.values(), last_round}


def _audit_round(
    mechanism: SumMechanism,
    round_: int,
    sums: _NeighbouringSums,
    trials: int,
    confidence: float,
    confidence_per_bound: float,
    normals: NoiseSource,
) -> Audited:
    """Bound one round's ε from below twice: with canaries, and with releases of the two neighbouring sums.

    Args:
        confidence: the probability that the bounds of all rounds hold together. It is only reported.
        confidence_per_bound: the confidence at which each of the two bounds is computed.
    """
    privacy = mechanism.privacy
    size = mechanism.planned.size
    difference = sums.with_unit - sums.without_unit

    def release_canaries(value: float) -> Floats:
        num_releases = math.ceil(trials / size)  # each element of a release is one trial
        releases = [_release(mechanism, np.full(size, value), normals) for _ in range(num_releases)]
        return np.concatenate(releases)[:trials]

    def score_release(has_unit: bool) -> float:
        """Return the attacker's test statistic: one release, projected onto the change that the unit causes."""
        exact_sum = sums.with_unit if has_unit else sums.without_unit
        return float(_release(mechanism, exact_sum, normals) @ difference)

    # Sums are scaled so that one unit's contribution has a norm of at most 1.
    with_canary = release_canaries(1.0)
    without_canary = release_canaries(-1.0 if privacy.adjacency == "replace-one" else 0.0)
    bound_from_canaries = audited_epsilon(with_canary, without_canary, privacy.delta, confidence_per_bound)
    bound_from_sums = audit(score_release, _RELEASES, privacy.delta, confidence_per_bound)
    return Audited(
        unit=privacy.unit,
        adjacency=privacy.adjacency,
        delta=privacy.delta,
        claimed=epsilon(mechanism.events, privacy.delta),
        confidence=confidence,
        canary_bound=bound_from_canaries,
        trained=bound_from_sums,  # for a table model, one release of a sum counts as a training run
        trainings=_RELEASES,
        if_masks_fail=epsilon_without_masks(mechanism.events, privacy.delta),
        round=(round_, mechanism.planned.kind),
        largest_move=float(np.linalg.norm(difference)),
    )


def _release(mechanism: SumMechanism, values: Floats, normals: NoiseSource) -> Floats:
    """Return the least noisy version of a client's sum that the parent can read."""
    if mechanism.settings.secure_aggregation is None:
        release, _ = mechanism.release({SUM: values}, normals)
        return release[SUM]

    step = sum_fixed_point(mechanism.settings, mechanism.planned).step
    fixed_point_total = np.zeros(len(values))  # in multiples of `step`
    for client in range(mechanism.event.shared_by):  # the honest clients that each add a share of the noise
        client_sum = values if client == 0 else np.zeros(len(values))  # the other clients add only their noise
        noised_sum, _ = mechanism.release_share({SUM: client_sum}, normals)
        fixed_point_total += np.floor(noised_sum[SUM] / step + 0.5)  # round to the nearest step, as a client does
    return step * fixed_point_total


def _find_furthest_sums(
    learner: SumLearner,
    round_: int,
    honest_state: State,
    rows: Columns,
    generator: np.random.Generator,
    per_person: bool,
) -> _NeighbouringSums:
    """Try the honest global model and hostile ones, each with an extra unit, and return the sums that differ most."""
    hostile_states = [hostile_state(honest_state, generator) for _ in range(_PROBES)]
    candidates = []
    for state in [honest_state, *hostile_states]:
        unit_rows = int(generator.choice(_ROWS_PER_PERSON)) if per_person else 1
        unit = generate_rows(learner.study.table, unit_rows, generator, extreme=_EXTREME_SHARE)
        person_ids = np.zeros(unit_rows, np.int64)  # all the unit's rows belong to one person
        weights = person_weights(person_ids)  # they add up to 1
        more_rows = join_columns([Columns(unit.values, weights), rows])
        # A round reads either the training rows or the held-out rows, so pass the same rows as both.
        without_unit = learner.row_sum(round_, state, Split(rows, rows))
        with_unit = learner.row_sum(round_, state, Split(more_rows, more_rows))
        candidates.append(_NeighbouringSums(without_unit, with_unit))
    return max(candidates, key=_distance)


def _distance(sums: _NeighbouringSums) -> float:
    """Return the distance between two sums. NaN counts as the largest, so that the audit reports it."""
    distance = np.linalg.norm(sums.with_unit - sums.without_unit)
    return float(np.nan_to_num(distance, nan=np.inf))
