"""The Methods of a study that ends early claim only the sites, rounds and steps that entered its result."""

import numpy as np
import pandas as pd
import pytest

from benchmarks.training.encoders import embedding_table
from fedbucket.aggregator.rounds import request_stop
from fedbucket.learners.kinds import kind_of
from fedbucket.learners.results.names import Names
from fedbucket.reports.content.bucket import read_bucket
from fedbucket.reports.content.recorded import Recorded
from fedbucket.reports.render.serving import render_recorded
from fedbucket.studies.audit.hostile_tables import generate_rows, honest_states
from fedbucket.table_models.sums.learner import StudyParameters
from fedbucket.table_models.sums.plans import learner_for
from tests.support.data.tables import PRIVACY, TableFederation, schema, table_settings
from tests.support.federations.sum_rounds import NO_PRIVACY, run_with_absences

SITES = ("north", "south")
SMOKER = {"smoker": {"kind": "category", "levels": ["0", "1"]}}
AMOUNT = {"task": "regression", "target": "days", "link": "log", "columns": SMOKER | {"days": {"kind": "numeric"}}}
TABLES = {
    "counts": schema(SMOKER, model="counts"),
    "glm": schema(SMOKER, model="glm", glm={"version": 6, "family": "binomial"}),
    "log": schema(SMOKER, holdout="secret") | AMOUNT,
}


def stop_study(*args, **options):
    """Return the Methods and the completed rounds of a stopped study."""
    recorded, completed = record_stopped_study(*args, **options)
    return " ".join(recorded.result.methods), completed


def record_stopped_study(folder, name, round_kind, privacy=PRIVACY, later=0):
    """Stop a study `later` rounds after its first round of a kind. Return its records and its completed rounds."""
    table = TABLES[name] | {"method": 2}
    rounds = 1 if name == "counts" else 6
    settings = table_settings(SITES, rounds, quorum=2, examples=500, table=table, privacy=privacy)
    kinds = [planned.kind for planned in kind_of(settings).plan]
    completed = (kinds.index(round_kind) if round_kind else 0) + later
    random = np.random.default_rng(0)
    frame = pd.DataFrame(
        {name: random.integers(0, end, 500) for name, end in {"smoker": 2, "y": 2, "days": 99}.items()}
    )
    federation = TableFederation(folder, settings, frames=dict.fromkeys(SITES, frame))

    def stop(round_):
        if round_ < completed:
            return ()
        request_stop(federation.parent_bucket, settings)
        return SITES

    run_with_absences(federation, stop)
    return Recorded(*read_bucket(federation.parent_bucket, "study"), scores={}), completed


@pytest.mark.parametrize("fitted_rounds", [0, 2])
def test_a_stop_is_no_absence_and_only_a_fitted_model_is_offered(tmp_path, fitted_rounds):
    recorded, completed = record_stopped_study(tmp_path, "glm", "fit", later=fitted_rounds)
    page = render_recorded(recorded)
    assert f"Every round averaged the updates of both sites. The open round ({completed + 1}) was discarded" in page
    assert "two absences" not in page
    assert "<b>absent</b>" not in page
    assert ("Use the model" in page) == ("results were computed" in page) == bool(fitted_rounds)


@pytest.mark.parametrize(("name", "round_kind"), [("counts", None), ("glm", "fit")])
def test_a_study_without_a_result_names_no_site(tmp_path, name, round_kind):
    methods, completed = stop_study(tmp_path, name, round_kind)
    assert methods.startswith("No site's data entered a result.")
    assert not any(claim in methods for claim in ("north", "We ", "Each site"))
    assert (f"stopped after {completed} of" if completed else "stopped in its first round") in methods


@pytest.mark.parametrize("privacy", [PRIVACY, NO_PRIVACY], ids=["private", "exact"])
def test_a_stopped_regression_claims_no_intervals(tmp_path, privacy):
    methods, completed = stop_study(tmp_path, "glm", "fit", privacy, later=2 if privacy == PRIVACY else 1)
    assert "We fitted a logistic regression" in methods
    assert "confidence intervals" not in methods
    assert ("The fit gave no estimates." in methods) == (privacy == NO_PRIVACY)
    assert f"stopped after {completed} of" in methods


@pytest.mark.lengthy
@pytest.mark.parametrize("level_rounds", [0, 1])
def test_a_log_link_is_scaled_only_by_a_level_round(tmp_path, level_rounds):
    methods, _ = stop_study(tmp_path, "log", "level", later=level_rounds)
    assert "log link" in methods
    assert ("scaled to match the observed total" in methods) == bool(level_rounds)
    assert "We report no measure of performance" in methods


def test_an_encoder_is_calibrated_only_by_a_calibration_round():
    table = embedding_table(8, 2)
    settings = table_settings(SITES, 2, quorum=2, examples=500, table=table.model_dump(mode="json"))
    kind = kind_of(settings)
    learner = learner_for(StudyParameters(table, 2, 500, 2.0))
    rounds = [planned.kind for planned in learner.plan]
    states = list(honest_states(learner, generate_rows(table, 200, np.random.default_rng(0), extreme=0)))
    for completed, state in enumerate(states):
        text = kind.describe_fit(Names(settings), is_calibrated=not kind.lacks_calibration(state))
        assert ("calibrated" in text) == (completed > rounds.index("calibrate"))
    assert "calibrated" in text
