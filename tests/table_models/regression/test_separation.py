"""A level without events withholds only the terms that diverge."""

import numpy as np
import pandas as pd
import pytest
import statsmodels.api as sm

import fedbucket
from fedbucket.table_models.regression.coefficients import OTHER_UNIT, SEPARATING, Coefficient
from fedbucket.table_models.regression.planning.proposal import RegressionRequest
from tests.support.data.site_tables import draft_study
from tests.support.learners.drafted_fits import fit_draft


def simulate(rows=450):
    """Return patients, of whom none in ward c has died."""
    random = np.random.default_rng(0)
    frame = pd.DataFrame({"age": random.normal(60, 10, rows).round(), "ward": random.choice(["a", "b", "c"], rows)})
    frame["days"] = random.exponential(100, rows).round(4)
    return frame.assign(died=((random.logistic(size=rows) < (frame.age - 65) / 15) & (frame.ward != "c")).astype(int))


def fit(folder, reference, **options):
    request = RegressionRequest(private=False, inputs=["age", "ward"], references=[f"ward={reference}"], **options)
    study = draft_study(folder, [simulate()], request, target=None if options else "died")
    return fit_draft(study.settings, folder)[1]


@pytest.mark.parametrize("options", [{}, {"time": "days", "event": "died"}], ids=["logistic", "Cox"])
def test_the_other_terms_equal_those_of_statsmodels(tmp_path, options):
    terms = fit(tmp_path, "a", **options)
    rows = simulate().query("ward != 'c'")  # in the limit, the rows of that ward add nothing
    inputs = np.column_stack([rows.age, rows.ward == "b"])
    if options:
        reference = sm.PHReg(rows.days, inputs, status=rows.died).fit()
    else:
        reference = sm.Logit(rows.died.to_numpy(), sm.add_constant(inputs)).fit(disp=False)
    given = [terms["age"], terms["ward: b"]]
    assert [term.estimate for term in given] == pytest.approx(reference.params[-2:], rel=1e-4)
    assert [term.standard_error for term in given] == pytest.approx(reference.bse[-2:], rel=1e-4)
    assert (terms["ward: c"].estimate, terms["ward: c"].ratio, terms["ward: c"].withheld) == (None, None, SEPARATING)


def test_a_reference_without_events_withholds_all_levels(tmp_path):
    terms = fit(tmp_path, "c")
    assert [name for name, term in terms.items() if term.estimate is not None] == ["age"]


@pytest.mark.lengthy
@pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")
def test_a_run_reports_the_withheld_term_and_refuses_to_predict():
    run = fedbucket.new(simulate(), sites=3, target="died", model="glm", privacy=False).run(quiet=True)
    assert any("No estimate for ward: c" in str(notice) for notice in run.result.notices)
    with pytest.raises(fedbucket.FedbucketError, match="no finite estimate"):
        run.model().predict(simulate())


def test_a_coefficient_itself_drops_an_estimate_in_another_unit():
    interval = dict.fromkeys(["standard_error", "low", "high", "p_value", "ratio_low", "ratio_high"])
    coefficient = Coefficient(term="weight", estimate=0.25, ratio=1.28, withheld=OTHER_UNIT, **interval)
    assert (coefficient.estimate, coefficient.ratio) == (None, None)
