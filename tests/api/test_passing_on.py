"""A pickled estimator and a saved draft are meant to be shared, so they hold no exact figure and no key.

An *exact figure* is a number that was computed from the rows without differential privacy.
"""

import pickle
import pickletools
import re

import numpy as np
import pandas as pd
import pytest

import fedbucket

pytestmark = [pytest.mark.lengthy, pytest.mark.filterwarnings("ignore::UserWarning")]

ROWS = 1237
ROWS_WITHOUT_SITE = 13
AGE = "Age\n(years)"  # as a spreadsheet wraps a heading


@pytest.fixture
def rows():
    random = np.random.default_rng(0)
    age = random.normal(60, 12, ROWS).round()
    sites = [None] * ROWS_WITHOUT_SITE + random.choice(["north", "south"], ROWS - ROWS_WITHOUT_SITE).tolist()
    return pd.DataFrame({AGE: age, "ill": (random.normal(age, 10) > 65).astype(int), "site": sites})


def reload(value):
    return pickle.loads(pickle.dumps(value))  # noqa: S301


def test_private_pickle_holds_no_exact_figure(rows):
    fitted = fedbucket.FederatedClassifier().fit(rows[[AGE]], rows.ill, sites=rows.site)
    instructions = pickletools.genops(pickle.dumps(fitted))
    arguments = (argument for _opcode, argument, _position in instructions)
    stored = {argument for argument in arguments if isinstance(argument, int | float | str)}
    loaded = reload(reload(fitted))  # twice, because a loaded estimator must be picklable too

    # Keep only figures with many decimals, because a round figure such as 0.5 may be in the pickle by coincidence.
    exact = {value for value in fitted.result_.tables["comparison"].frame().value if value != round(value, 3)}
    assert len(exact) > 5
    assert stored & exact == set()
    assert stored & {"exact_rows", "exact_curves"} == set()
    # The second text is from the note that gives the exact number of rows without a site.
    for words in ("exact, not covered", f"site: {ROWS_WITHOUT_SITE}"):
        assert words in repr(fitted.result_)
        assert words.encode() not in pickle.dumps(fitted)
    assert b"exact figures" not in pickle.dumps(fitted)  # the mark of the verdict in the result's context
    assert [notice.code for notice in loaded.result_.notices] == [notice.code for notice in fitted.result_.notices]
    assert loaded.result_.estimates == fitted.result_.estimates
    assert loaded.result_.answer == fitted.result_.answer
    assert loaded.result_.privacy == fitted.result_.privacy
    assert fitted.result_.tables.keys() - loaded.result_.tables.keys() == {"comparison", "means"}
    assert loaded.feature_importances_.tolist() == [1.0]  # age is the only input
    assert "AUC" in loaded.result_._repr_html_()
    expected = fitted.predict_proba(rows[[AGE]], sites="north")
    np.testing.assert_array_equal(loaded.predict_proba(rows[[AGE]], sites="north"), expected)


def test_a_pickle_without_privacy_keeps_its_whole_result(rows):
    fitted = fedbucket.FederatedClassifier(privacy=False).fit(rows[[AGE]], rows.ill, sites=rows.site)
    assert "comparison" in reload(fitted).result_.tables


def list_own_names(value):
    """Return the texts in a pickle that could name one of fedbucket's modules or classes."""
    texts = [argument for _, argument, _ in pickletools.genops(pickle.dumps(value)) if isinstance(argument, str)]
    return [text for text in texts if re.fullmatch(r"fedbucket(\.\w+)*|Federated\w+|SiteScorer", text)]


def test_a_pickle_names_only_the_public_class(rows):
    fitted = fedbucket.FederatedClassifier().fit(rows[[AGE]], rows.ill, sites=rows.site)
    personalized = fitted.personalize(rows[[AGE]], rows.ill, site="north")
    for estimator in (fitted, personalized, fedbucket.FederatedClassifier()):
        assert list_own_names(estimator) == ["fedbucket", "FederatedClassifier"]
    assert list_own_names(fedbucket.SiteScorer("roc_auc")) == ["fedbucket", "SiteScorer"]
    expected = personalized.predict_proba(rows[[AGE]], sites="north")
    np.testing.assert_array_equal(reload(personalized).predict_proba(rows[[AGE]], sites="north"), expected)


def test_a_pickle_keeps_a_survival_models_horizon_and_site(rows):
    rows["days"] = 1 + np.arange(ROWS) % 100
    model = fedbucket.new(rows, site="site", time="days", event="ill=1").run(baselines=False, quiet=True).model()
    estimator = fedbucket.FederatedRegressor.from_model(model.at_horizon(50).at_site("south"))
    assert list_own_names(estimator) == ["fedbucket", "FederatedRegressor"]
    np.testing.assert_array_equal(reload(estimator).predict(rows), estimator.predict(rows))
    assert reload(estimator).model_.notices == estimator.model_.notices


@pytest.mark.slow
def test_a_pickle_keeps_a_network(rows):
    inputs = rows[[AGE]]
    estimator = fedbucket.FederatedClassifier(model="mlp").fit(inputs, rows.ill, sites=rows.site)
    assert estimator.score(inputs, rows.ill) > 0.7
    assert "comparison" not in reload(estimator).result_.tables
    assert list_own_names(estimator) == ["fedbucket", "FederatedClassifier"]
    np.testing.assert_array_equal(reload(estimator).predict_proba(inputs), estimator.predict_proba(inputs))


def test_a_pickle_of_a_newer_format_is_refused():
    estimator = fedbucket.FederatedClassifier()
    with pytest.raises(fedbucket.FedbucketError, match="newer fedbucket"):
        estimator.__setstate__(estimator.__getstate__() | {"fedbucket_format": 2})


def test_a_draft_from_paths_has_only_the_settings(rows, tmp_path):
    paths = {name: tmp_path / f"{name}.csv" for name in ("north", "south", "west")}
    for offset, path in enumerate(paths.values()):
        rows[[AGE, "ill"]][offset::3].to_csv(path, index=False)
    study = fedbucket.new(paths, target="ill")
    draft = study.save(tmp_path / "draft")
    assert list(draft.parent.rglob("*")) == [draft]
    whole_folder = study.save(tmp_path / "whole", rows=True).parent
    key_files = list(whole_folder.rglob("*.key"))
    assert len(key_files) == 3
