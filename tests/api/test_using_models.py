"""Scores by site, effects as frames, personalising, and later dates."""

import numpy as np
import pandas as pd
import pytest
import sklearn
from sklearn.metrics import roc_auc_score
from sklearn.model_selection import cross_val_score
from sklearn.pipeline import make_pipeline

import fedbucket
from fedbucket.protocol.errors import TaskError, UnusableInput

pytestmark = [pytest.mark.lengthy, pytest.mark.filterwarnings("ignore::UserWarning")]
RANDOM = np.random.default_rng(0)
SITES = RANDOM.choice(["North End", "South"], 1500)
X = pd.DataFrame(
    {
        "rate": RANDOM.uniform(0, 10, 1500),
        "kind": RANDOM.choice(["car", "home", "boat"], 1500),
        "opened": pd.Timestamp("2021-01-01") + pd.to_timedelta(RANDOM.integers(0, 900, 1500), "D"),
    }
)
VALUES = X.rate + np.where(SITES == "South", 10, 0) + RANDOM.normal(-5, 1, 1500)
_RISK_SCORES = X.rate + np.where(SITES == "South", 4, 0) + RANDOM.logistic(size=1500)
LOANS = np.where(_RISK_SCORES > 10, "bad", "good")


@pytest.fixture(scope="module")
def classifier():
    options = {"include": ["kind in car, home"]}
    return fedbucket.FederatedClassifier(privacy=False, options=options).fit(X, LOANS, sites=SITES)


@pytest.mark.parametrize("has_scorer", [False, True])
def test_cross_validation_scores_each_row_at_its_site(has_scorer):
    model = make_pipeline(fedbucket.FederatedRegressor())
    scoring = fedbucket.SiteScorer("r2") if has_scorer else None
    # The site explains about 70 % of the variance of VALUES, so a score that ignored the sites would be far lower.
    fold = (np.arange(1000), np.arange(1000, 1500))
    with sklearn.config_context(enable_metadata_routing=True):
        assert cross_val_score(model, X, VALUES, params={"sites": SITES}, scoring=scoring, cv=[fold]) > 0.85


def test_a_scorer_needs_the_sites_and_the_classes_stay_sorted(classifier):
    assert classifier.model_.outcome_class == "bad"
    # The modelled event is "bad", but the columns are sorted as in scikit-learn, so column 1 is "good".
    expected = roc_auc_score(LOANS == "good", classifier.predict_proba(X, SITES)[:, 1])
    assert expected > 0.9
    assert fedbucket.SiteScorer("roc_auc")(classifier, X, LOANS, sites=SITES) == expected
    with pytest.raises(UnusableInput, match="enable_metadata_routing"):
        fedbucket.SiteScorer("roc_auc")(classifier, X, LOANS)


def test_effects_are_frames_without_impossible_levels(classifier):
    tables = classifier.result_.tables
    assert tables["importance"].frame().column[0] == "rate"
    assert X.columns[classifier.feature_importances_.argmax()] == "rate"
    effects = tables["effects"].frame().set_index("column")
    slope, _intercept = np.polyfit(effects.value["rate"], effects.effect["rate"], deg=1)
    assert slope == pytest.approx(1, abs=0.25)  # in LOANS, each unit of the rate adds 1 to the log odds
    assert effects.level["kind"].tolist() == ["car", "home"]  # the inclusion criterion rules out "boat"


def test_personalising_returns_a_copy_without_privacy(classifier):
    flipped = np.where(X.rate < 3, "bad", "good")
    personalized = classifier.personalize(X, flipped, site="North End")
    assert personalized.score(X, flipped) > 0.95
    assert classifier.score(X, flipped) < 0.7
    assert "NOT covered" in personalized.model_.privacy
    with pytest.warns(fedbucket.StudyWarning, match="personalised for north-end"):
        personalized.predict(X, sites="South")


def test_later_dates_are_scored_with_a_warning(classifier):
    later = X.assign(opened=pd.Timestamp("2031-03-01"))
    with pytest.warns(UserWarning, match="1500 of 1500 values later"):
        assert np.isfinite(classifier.predict_proba(later)).all()
    with pytest.raises(TaskError, match="'rate'"):
        classifier.predict(later.assign(rate=1000 * X.rate))  # unlike dates, numbers far out of range are refused


def test_sample_weight_error_suggests_exposure():
    with pytest.raises(TypeError, match="exposure"):
        fedbucket.FederatedRegressor().fit(X, VALUES, sites=SITES, sample_weight=X.rate)
