"""One row moves every sum of a private regression by at most 1, whatever global model the parent publishes."""

import numpy as np
import pytest

from fedbucket.learners.plans import learner_for
from fedbucket.learners.regression.private_sums import PrivateSums
from fedbucket.learners.sum_learner import Study, Total
from tests.learners.test_bounds import INPUTS, largest_moves
from tests.support.tables import NUMERIC, table_of

PAIRS = {"interactions": [["free", "ward"], ["free", "agreed"]]}
CURVES = {"time": "years", "event": "1", "grid": [20, 40, 70], "group": "ward"}


def bounded(table, low, high):
    target = table.columns["y"].model_copy(update={"range": (low, high)})
    return table.model_copy(update={"columns": {**table.columns, "y": target}})


TIMED = INPUTS | {"years": NUMERIC}
TABLES = {
    "binomial": table_of(INPUTS, model="glm", glm={"family": "binomial"} | PAIRS),
    "gaussian": bounded(table_of(INPUTS, 0, model="glm", glm={"family": "gaussian"}), 10, 90),
    "poisson": bounded(table_of(TIMED, 0, model="glm", glm={"family": "poisson", "exposure": "years"}), 0, 90),
    "survival": table_of(TIMED, model="survival", survival=CURVES | PAIRS),
}


def learner_of(name, noise_sd=2.0):
    return learner_for(Study(TABLES[name], 6, 2000, noise_sd))


@pytest.mark.parametrize("probes", [6, pytest.param(100, marks=pytest.mark.lengthy)])
@pytest.mark.parametrize("name", TABLES)
def test_one_row_moves_every_sum_by_at_most_its_bound(name, probes):
    moves = largest_moves(learner_of(name), probes)
    assert (moves <= 1).all(), moves
    assert np.median(moves) > 0.5, "the probes come close to the bound, so the test could see a breach"


@pytest.mark.parametrize("name", ["binomial", "gaussian", "poisson"])
def test_the_same_search_finds_a_breach_when_the_weights_ignore_the_response(name, monkeypatch):
    monkeypatch.setattr(PrivateSums, "largest_residual", lambda _, mean: np.full(len(mean), 0.01))
    assert largest_moves(learner_of(name), 6).max() > 1.2


@pytest.mark.parametrize("noise_sd", [0.0, 2.0])
@pytest.mark.parametrize("name", TABLES)
def test_no_total_that_a_client_can_send_stops_the_parent(name, noise_sd):
    learner, generator = learner_of(name, noise_sd), np.random.default_rng(3)
    for scale in (0.0, 1.0, 1e4, 1e150):
        state = learner.initial_state()
        for round_, planned in enumerate(learner.plan):
            values = scale * generator.normal(size=planned.size)
            state = learner.advance(round_, state, Total(values, learner.study.noise_at(planned.share)))
        assert all(np.isfinite(tensor).all() for tensor in state.values())
