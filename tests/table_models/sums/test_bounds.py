"""One row moves the sum of every kind of round by at most 1, whatever global model the coordinator publishes.

`measure_sensitivities` searches for a violation. In each round, it adds a row under the honest model and under `probes`
hostile models.
"""

import numpy as np
import pytest

from fedbucket.protocol.errors import InvalidTensorFile
from fedbucket.studies.audit.hostile_tables import generate_rows, honest_states, hostile_state
from fedbucket.table_models.additive import fit_sums
from fedbucket.table_models.sums.learner import StudyParameters, Total
from fedbucket.table_models.sums.plans import learner_for
from fedbucket.tables.rows.columns import Split
from tests.support.data.tables import table_of
from tests.support.learners.sensitivity import INPUTS, measure_sensitivities

TABLES = {
    "binary": table_of(INPUTS),
    "multiclass": table_of(INPUTS, classes=4),
    "regression": table_of(INPUTS, classes=0),
    "categories": table_of({"ward": INPUTS["ward"]}),
    "statistics": table_of(INPUTS, model="statistics"),
    "statistics with means": table_of(INPUTS, model="statistics", baseline={}),
    "statistics by group": table_of(INPUTS, model="statistics", baseline={"by": "ward"}),
}
TABLES["log link"] = table_of(INPUTS, classes=0, method=2, link="log")
TABLES["exposure"] = table_of(INPUTS, classes=0, method=2, link="log", exposure_column="free")


def learner_of(name, noise_sd=2.0):
    rounds = 1 if name.startswith("statistics") else 4
    return learner_for(StudyParameters(TABLES[name], rounds, rows=2000, noise_sd=noise_sd))


@pytest.mark.parametrize(
    "probes", [6, pytest.param(24, marks=pytest.mark.lengthy), pytest.param(100, marks=pytest.mark.slow)]
)
@pytest.mark.parametrize("name", TABLES)
def test_one_row_moves_every_sum_by_at_most_its_bound(name, probes):
    moves = measure_sensitivities(learner_of(name), probes)
    assert (moves <= 1).all(), moves
    # With a log link, few random rows come close to the bound. additive/test_amounts.py tests rows that do.
    min_move = 0.2 if TABLES[name].has_log_link else 0.6
    assert (moves > min_move).all(), "the probes must come close to the bound, or they could miss a violation"


@pytest.mark.lengthy
@pytest.mark.parametrize("name", ["binary", "multiclass", "regression"])
def test_search_detects_unscaled_rows(name, monkeypatch):
    """Plant a bug: every row's length is reported as 1, so that long rows are no longer scaled down."""
    monkeypatch.setattr(fit_sums.NodeDesign, "lengths", property(lambda design: np.ones(design._rows)))
    assert measure_sensitivities(learner_of(name), probes=6).max() > 1.5


@pytest.mark.lengthy
@pytest.mark.parametrize("name", ["binary", "multiclass", "regression"])
def test_a_sum_is_the_sum_of_its_rows_taken_one_by_one(name):
    learner = learner_of(name)
    generator = np.random.default_rng(1)
    rows = generate_rows(learner.study.table, 12, generator, extreme=0.2)
    single_rows = [rows.take(slice(index, index + 1)) for index in range(len(rows))]
    for round_, honest in enumerate(honest_states(learner, generate_rows(learner.study.table, 300, generator))):
        state = hostile_state(honest, generator)
        row_by_row = sum(learner.row_sum(round_, state, Split(training=row, held_out=row)) for row in single_rows)
        assert np.linalg.norm(learner.row_sum(round_, state, Split(rows, rows)) - row_by_row) < 1e-9


def test_rounds_read_either_training_or_held_out_rows():
    learner = learner_of("binary")
    generator = np.random.default_rng(2)
    rows = generate_rows(learner.study.table, 300, generator)
    no_rows = rows.take(slice(0))
    for round_, (planned, state) in enumerate(zip(learner.plan, honest_states(learner, rows), strict=True)):
        reads_training = learner.row_sum(round_, state, Split(rows, no_rows)).any()
        reads_held_out = learner.row_sum(round_, state, Split(no_rows, rows)).any()
        if planned.held_out:
            assert reads_held_out
            assert not reads_training
        else:
            assert reads_training
            assert not reads_held_out


@pytest.mark.parametrize("tensor_name", ["fit.weights", "extra"], ids=["wrong shape", "unknown name"])
def test_wrong_tensors_are_refused_before_reading_rows(tensor_name):
    """The rows are None, so any attempt to read them would raise a different error."""
    learner = learner_of("binary")
    with pytest.raises(InvalidTensorFile, match=tensor_name):
        learner.row_sum(0, {**learner.initial_state(), tensor_name: np.zeros(1)}, None)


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
