"""One row moves every sum of a private regression by at most 1, whatever global model the coordinator publishes.

`measure_sensitivities` searches for a violation. In each round, it adds a row under the honest model and under `probes`
hostile models. A number in a table's name is the version of the fitting method, which is 1 by default.
"""

from dataclasses import replace

import numpy as np
import pytest

from fedbucket.studies.audit.hostile_tables import generate_rows, honest_states, hostile_state
from fedbucket.table_models.regression.methods import choose_method
from fedbucket.table_models.regression.private_fit.clipped_sums import _Rows
from fedbucket.table_models.sums.learner import StudyParameters, Total
from fedbucket.tables.rows.columns import Columns, Split, person_weights
from tests.support.data.tables import NUMERIC, table_of
from tests.support.learners.regression import with_regression_changes, with_target_range
from tests.support.learners.sensitivity import INPUTS, measure_sensitivities

INTERACTIONS = {"interactions": [["free", "ward"], ["free", "agreed"]]}
CURVES = {"time": "years", "event": "1", "grid": [20, 40, 70], "group": "ward"}
LEVELLED = ("binomial", "poisson")
TINY = 5e-324  # the smallest positive float
HUGE = 1.7e308  # nearly the largest float


INPUTS_WITH_TIME = INPUTS | {"years": NUMERIC}
MODELS = {
    "binomial": table_of(INPUTS, model="glm", glm={"family": "binomial"} | INTERACTIONS),
    "gaussian": with_target_range(table_of(INPUTS, classes=0, model="glm", glm={"family": "gaussian"}), 10, 90),
    "poisson": with_target_range(
        table_of(INPUTS_WITH_TIME, classes=0, model="glm", glm={"family": "poisson", "exposure": "years"}), 0, 90
    ),
    "survival": table_of(INPUTS_WITH_TIME, model="survival", survival=CURVES | INTERACTIONS),
}


TABLES = {f"{name} 2": with_regression_changes(table, version=2) for name, table in MODELS.items()}
TABLES |= {f"{name} 3": with_regression_changes(MODELS[name], version=3) for name in ("gaussian", "poisson")}
TABLES |= {f"{name} 6": with_regression_changes(MODELS[name], version=6) for name in LEVELLED}
TABLES |= {f"{name} 6, persons": TABLES[f"{name} 6"].model_copy(update={"person": "id"}) for name in LEVELLED}
TABLES["logarithms"] = with_regression_changes(
    TABLES["binomial 2"], inputs=("log(free)", "log(gaps)", "gaps", "ward"), interactions=(), site_effects=("a", "b")
)


def learner_of(name, noise_sd=2.0):
    return choose_method(StudyParameters(TABLES[name], rounds=6, rows=2000, noise_sd=noise_sd))


@pytest.mark.parametrize(
    "probes", [6, pytest.param(24, marks=pytest.mark.lengthy), pytest.param(60, marks=pytest.mark.slow)]
)
@pytest.mark.parametrize("name", TABLES)
def test_one_row_moves_every_sum_by_at_most_its_bound(name, probes):
    moves = measure_sensitivities(learner_of(name), probes)
    assert (moves <= 1).all(), moves
    assert np.median(moves) > 0.5, "the probes come close to the bound, so the test could see a breach"


@pytest.mark.lengthy
def test_search_detects_unbounded_information(monkeypatch):
    # Plant a bug: each row's information matrix seems to have size 0, so it is never clipped.
    monkeypatch.setattr(_Rows, "traces", lambda rows: np.zeros(len(rows.weights)))
    assert measure_sensitivities(learner_of("gaussian 2"), probes=6).max() > 1.2


@pytest.mark.lengthy
@pytest.mark.parametrize(
    "name", ["binomial 2", "binomial 6, persons", "poisson 2", "poisson 3", "poisson 6, persons", "survival 2"]
)
def test_person_bound_holds_across_chunks(name, monkeypatch):
    monkeypatch.setattr(Columns.chunks, "__defaults__", (25,))  # chunks of 25 rows split the 40 rows of person 0
    learner = learner_of(name)
    generator = np.random.default_rng(0)
    moves = []
    for round_, honest in enumerate(honest_states(learner, generate_rows(TABLES[name], 300, generator))):
        for state in (honest, hostile_state(honest, generator), hostile_state(honest, generator)):
            person_zero = np.zeros(40, int)
            other_persons = generator.integers(1, 20, size=40)
            persons = generator.permutation(np.append(person_zero, other_persons))
            rows = generate_rows(TABLES[name], len(persons), generator, extreme=generator.choice([0, 0.1]))
            rows = replace(rows, persons=persons, weights=person_weights(persons))
            others = rows.take(persons != 0)
            with_person = learner.row_sum(round_, state, Split(rows, held_out=rows))
            without = learner.row_sum(round_, state, Split(others, held_out=others))
            moves.append(np.linalg.norm(with_person - without))
    assert 0.9 < np.max(moves) <= 1


@pytest.mark.lengthy
@pytest.mark.parametrize("version", [2, 6])
@pytest.mark.parametrize(
    "table",
    [
        *(with_regression_changes(MODELS["survival"], grid=grid) for grid in [(1e-300,), (TINY, 1.0), (1e-300, HUGE)]),
        *(with_target_range(MODELS["poisson"], 0, high) for high in (TINY, HUGE)),
        *(with_target_range(MODELS["gaussian"], *ends) for ends in [(0, TINY), (-HUGE, HUGE), (1e308, HUGE)]),
    ],
)
def test_extreme_settings_keep_the_bound(table, version):
    table = with_regression_changes(table, version=version)
    learner = choose_method(StudyParameters(table, rounds=6, rows=2000, noise_sd=2.0))
    assert (measure_sensitivities(learner, probes=2) <= 1).all()


@pytest.mark.lengthy
@pytest.mark.parametrize("noise_sd", [0.0, 2.0])
@pytest.mark.parametrize("name", TABLES)
def test_parent_state_stays_finite_for_any_total(name, noise_sd):
    learner = learner_of(name, noise_sd)
    generator = np.random.default_rng(3)
    for scale in (0.0, 1.0, 1e4, 1e150):
        state = learner.initial_state()
        for round_, planned in enumerate(learner.plan):
            values = scale * generator.normal(size=planned.size)
            state = learner.advance(round_, state, Total(values, learner.study.noise_at(planned.share)))
        for key, tensor in state.items():
            assert np.isfinite(tensor).all(), key
