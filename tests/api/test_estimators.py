"""The estimators within scikit-learn."""

import numpy as np
import pytest
import sklearn
from sklearn.inspection import permutation_importance
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import get_scorer
from sklearn.model_selection import cross_val_score
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler
from sklearn.utils.estimator_checks import estimator_checks_generator

import fedbucket
from fedbucket import FederatedClassifier, FederatedRegressor
from fedbucket.protocol.errors import TaskError

pytestmark = [pytest.mark.lengthy, pytest.mark.filterwarnings("ignore::UserWarning")]
INPUTS = ["age", "treated"]
EXPECTED_FAILURES = {"check_array_api_input": "it skips itself, because the estimators do not use the array API"}


@pytest.mark.parametrize("estimator_class", [FederatedClassifier, FederatedRegressor])
@pytest.mark.slow
def test_the_estimator_checks_pass_but_for_the_listed_ones(estimator_class):
    failures = {}
    for estimator, check in estimator_checks_generator(estimator_class(privacy=False, n_sites=2)):
        try:
            check(estimator)
        except Exception as error:  # noqa: BLE001 - a check fails with any error
            failures[check.func.__name__] = repr(error)
    assert failures.keys() == EXPECTED_FAILURES.keys(), "\n".join(map(str, failures.items()))


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("labels", [[7, -1], [False, True], ["control", "case"], ["NA", "na"]])
def test_labels_keep_their_type_and_their_probabilities(frame, labels):
    y = np.array(labels)[frame.died]
    model = FederatedClassifier(privacy=False, model="glm").fit(frame[INPUTS], y, sites=frame.hospital)
    # The federated model has an effect for each site, so the reference needs an indicator for each.
    with_sites = frame[INPUTS].join(frame.hospital.str.get_dummies())
    reference = LogisticRegression(alpha=0, tol=1e-10, max_iter=10_000).fit(with_sites, y)
    assert model.predict(frame[INPUTS]).dtype == y.dtype
    probabilities = model.predict_proba(frame[INPUTS], sites=frame.hospital)
    assert probabilities == pytest.approx(reference.predict_proba(with_sites), abs=1e-3)


@pytest.mark.parametrize("labels", [["0", "1", "no"], ["0", "f", "t"]])
def test_three_spellings_of_a_boolean_stay_three_classes(frame, labels):
    age_thirds = np.digitize(frame.age, frame.age.quantile([1 / 3, 2 / 3]))
    y = np.array(labels)[age_thirds]
    model = FederatedClassifier(privacy=False, n_sites=2).fit(frame[INPUTS], y)
    assert model.score(frame[INPUTS], y) > 0.8


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("is_routed", [False, True])
def test_cross_validation_passes_the_sites_through_a_pipeline(frame, is_routed):
    pipeline = make_pipeline(
        StandardScaler(), FederatedClassifier(epsilon=50, options={"pairs": False, "secure_aggregation": False})
    )
    params = {"sites" if is_routed else "federatedclassifier__sites": frame.hospital}
    with sklearn.config_context(enable_metadata_routing=is_routed):
        scores = cross_val_score(pipeline, frame[INPUTS], frame.died, params=params, cv=2, scoring="roc_auc")
    assert scores.min() > 0.7


def test_the_estimator_decides_the_task_whatever_the_values_suggest(frame):
    # Four whole numbers look like classes, and twelve look like a quantity.
    grades = (frame.age // 10).clip(4, 7)
    assert FederatedRegressor(privacy=False, n_sites=2).fit(frame[INPUTS], grades).score(frame[INPUTS], grades) > 0.8
    many = FederatedClassifier(privacy=False, n_sites=2).fit(frame[INPUTS], np.arange(len(frame)) % 12)
    assert len(many.model_.classes) == 12


def test_forgotten_sites_are_an_error(frame):
    with pytest.raises(ValueError, match="sites="):
        FederatedClassifier().fit(frame[INPUTS], frame.died)


def test_a_model_file_is_wrapped_for_scorers(frame):
    run = fedbucket.new(frame, site="hospital", target="died", privacy=False).run(baselines=False)
    wrapped = FederatedClassifier.from_model(fedbucket.load(run.export("model.safetensors")))
    assert get_scorer("roc_auc")(wrapped, frame, frame.died) > 0.8
    age, treated = permutation_importance(wrapped, frame[INPUTS], frame.died, random_state=0).importances_mean
    assert age > treated


def test_an_epsilon_among_the_options_is_not_silently_replaced(frame):
    with pytest.raises(ValueError, match="leave out 'epsilon'"):
        FederatedClassifier(n_sites=2, options={"epsilon": 0.5}).fit(frame[INPUTS], frame.died)


def test_predict_accepts_sites_and_warns_in_sklearn_terms(frame):
    inputs = frame[INPUTS]
    with pytest.warns(fedbucket.StudyWarning) as caught:
        model = FederatedClassifier(privacy=False, model="glm").fit(inputs, frame.died, sites=frame.hospital)
    assert {warning.filename for warning in caught} == {__file__}
    assert model.predict_proba(inputs, "Zürich") == pytest.approx(model.model_.at_site("zurich").predict_proba(inputs))
    assert (model.predict(inputs, frame[["hospital"]]) == model.predict(inputs, frame.hospital)).all()
    with pytest.warns(UserWarning, match="Choose a site with sites="):
        model.predict(inputs)
    with pytest.warns(UserWarning, match="Choose a site with at_site"):
        model.model_.predict(inputs)
    with pytest.warns(UserWarning, match="no effect for the site 'Mars'"):
        model.predict(inputs, "Mars")

    # Values outside the learned range cause a warning, and an error if they make up most of a column.
    impossible_in_zurich = np.where(frame.hospital == "Zürich", 900, frame.age)
    with pytest.warns(UserWarning, match=f"of {len(frame)} values outside"):
        model.predict(inputs.assign(age=impossible_in_zurich), frame.hospital)
    with pytest.raises(TaskError, match="set_params"):
        model.predict(inputs.assign(age=900))
    assert model.set_params(allow_out_of_range=True).predict(inputs.assign(age=900)).all()


def test_a_classifier_whose_events_the_noise_hides_does_not_predict(frame):
    with pytest.warns(fedbucket.StudyWarning, match="too few rows for this noise"):
        model = FederatedClassifier(epsilon=0.1, n_sites=2).fit(frame[INPUTS][:60], frame.died[:60])
    with pytest.raises(TaskError, match="the noise hides its total"):
        model.predict(frame[INPUTS])


def test_ranges_from_too_few_rows_are_not_enforced(frame):
    with pytest.warns(fedbucket.StudyWarning, match="too few rows for this noise"):
        model = FederatedRegressor(epsilon=0.1, n_sites=2).fit(frame[INPUTS][:60], np.linspace(-1, 1, 60))
    # Such ages would normally be refused. With this much noise, the learned ranges may be wrong and are not enforced.
    with_huge_ages = frame[INPUTS].assign(age=frame.age * 1e30)
    assert model.predict(with_huge_ages).shape == (len(frame),)
