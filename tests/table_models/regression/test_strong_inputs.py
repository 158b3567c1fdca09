"""An exact regression has enough rounds for one very strong input, and says how to get more."""

import numpy as np
import pytest
import statsmodels.api as sm

from fedbucket.table_models.regression.planning.proposal import RegressionRequest
from tests.support.data.site_tables import draft_study
from tests.support.learners.drafted_fits import fit_draft

pytestmark = pytest.mark.lengthy


def draft_marker(folder, strength):
    generator = np.random.default_rng(1)
    marker = generator.normal(0, 1, 3000).round(4)
    columns = {"marker": marker, "ill": (generator.logistic(size=3000) < strength * marker).astype(int)}
    return draft_study(folder, [columns], RegressionRequest(private=False), target="ill").settings, columns


@pytest.mark.parametrize("strength", [25, 100])
def test_default_rounds_give_the_estimate_of_statsmodels(tmp_path, strength):
    settings, columns = draft_marker(tmp_path, strength)
    _, terms = fit_draft(settings, tmp_path)
    with np.errstate(over="ignore"):
        reference = sm.GLM(columns["ill"], sm.add_constant(columns["marker"]), sm.families.Binomial()).fit()
    assert terms["marker"].estimate == pytest.approx(reference.params[1], rel=1e-5)


@pytest.mark.parametrize(("rounds", "problem"), [(3, "not converged"), (7, "Separation")])
def test_an_unfinished_fit_names_the_option(tmp_path, rounds, problem):
    settings, _ = draft_marker(tmp_path, strength=100)
    estimates, _ = fit_draft(settings.model_copy(update={"rounds": rounds}), tmp_path)
    assert problem in estimates.problem
    assert "--rounds" in estimates.problem


@pytest.mark.parametrize("rounds", [15, 30, 100])
@pytest.mark.parametrize("is_complete", [True, False])
def test_more_rounds_never_turn_separation_into_an_estimate(tmp_path, rounds, is_complete):
    generator = np.random.default_rng(0)
    marker = generator.normal(0, 1, 600).round(3)
    ward = np.tile(["a", "b", "c"], 200)
    ill = marker > 0 if is_complete else (generator.random(600) < 0.4) & (ward != "c")
    columns = {"marker": marker, "ward": ward, "ill": ill.astype(int)}
    settings = draft_study(tmp_path, [columns], RegressionRequest(private=False), target="ill").settings
    estimates, terms = fit_draft(settings.model_copy(update={"rounds": rounds}), tmp_path)
    if is_complete:
        assert estimates.problem is not None
        assert not terms
    else:
        assert [name for name, term in terms.items() if term.estimate is None] == ["ward: c"]


@pytest.mark.parametrize("rounds", [15, 40])
def test_a_reference_level_without_events_withholds_all_its_levels(tmp_path, rounds):
    generator = np.random.default_rng(0)
    ward = np.tile(["a", "a", "b", "c"], 150)
    ill = (generator.random(600) < 0.4) & (ward != "a")
    columns = {"marker": generator.normal(0, 1, 600).round(3), "ward": ward, "ill": ill.astype(int)}
    settings = draft_study(tmp_path, [columns], RegressionRequest(private=False), target="ill").settings
    _, terms = fit_draft(settings.model_copy(update={"rounds": rounds}), tmp_path)
    assert [name for name, term in terms.items() if term.estimate is not None] == ["marker"]
