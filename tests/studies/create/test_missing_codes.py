"""`new --from` declares codes for a missing value at its own sites, so that no result reads them as values."""

from collections import Counter

import numpy as np
import pandas as pd
import pytest

import fedbucket
from fedbucket.tables.detect.missing_codes import confirm_missing_codes
from tests.support.federations.connected import run_successfully

pytestmark = pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")

ROWS = 900


def simulate():
    random = np.random.default_rng(0)
    bmi = random.normal(27, 5, ROWS).round(1)
    columns = {"site": np.resize(["a", "b", "c"], ROWS), "bmi": bmi, "sbp": 80 + 2 * bmi + random.normal(0, 3, ROWS)}
    return pd.DataFrame(columns | {"ill": (random.logistic(size=ROWS) < 0.2 * (bmi - 27)).astype(int)})


def fit_slope(frame, target, missing=None):
    options = {"missing": missing, "model": "glm", "inputs": ["bmi"], "privacy": False}
    summary = fedbucket.new(frame, site="site", target=target, **options).run(quiet=True).summary
    return next(term["estimate"] for term in summary["regression"]["coefficients"] if term["term"] == "bmi")


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("target", "column", "code"),
    [("sbp", "bmi", 999), ("sbp", "bmi", 365243), ("sbp", "sbp", -9), ("ill=1", "ill", 9)],
)
def test_a_code_gives_the_result_of_an_empty_cell(target, column, code):
    coded = simulate()
    is_missing = coded.index % 31 == 0
    coded.loc[is_missing, column] = code
    assert fit_slope(coded, target, None if code == 999 else {column: [code]}) == pytest.approx(
        fit_slope(coded[~is_missing], target)
    )


@pytest.mark.lengthy
@pytest.mark.parametrize(("options", "declared"), [({}, "999.9"), ({"sep": ";", "decimal": ","}, "999,9")])
def test_a_code_is_declared_only_at_its_site_and_is_not_published(tmp_path, options, declared):
    frame = simulate().drop(columns="site")
    frame.to_csv(tmp_path / "north.csv", index=False)
    frame.assign(bmi=frame.bmi.mask(frame.index < 9, 999.9)).to_csv(tmp_path / "south.csv", index=False, **options)
    files = [tmp_path / "north.csv", tmp_path / "south.csv"]
    run_successfully("new", tmp_path / "study", "--from", *files, "--target", "ill")
    assert f'missing = ["{declared}"]' in (tmp_path / "study/clients/south.toml").read_text()
    assert "missing" not in (tmp_path / "study/clients/north.toml").read_text()
    assert "999" not in (tmp_path / "study/federation.toml").read_text()


@pytest.mark.lengthy
def test_a_placeholder_date_needs_an_answer_unless_it_has_nines():
    frame = simulate()
    frame["seen"] = (pd.Timestamp("2020-01-01") + pd.to_timedelta(frame.index, "D")).strftime("%Y-%m-%d")
    frame.loc[:29, "seen"] = "1900-01-01"
    with pytest.raises(fedbucket.FedbucketError, match="'seen' is 1900-01-01"):
        fedbucket.new(frame, site="site", target="ill")
    study = fedbucket.new(frame, site="site", target="ill", model="mlp", missing={"seen": "1900-01-01"})
    assert study.settings.table.columns["seen"].range[0].year == 2020

    notices = fedbucket.new(frame.replace("1900-01-01", "9999-12-31"), site="site", target="ill").notices
    assert "These codes count as missing values: 9999-12-31 in 'seen'." in [notice.sentence for notice in notices]


@pytest.mark.lengthy
def test_classes_that_the_user_asks_for_are_no_codes():
    frame = simulate()
    frame.loc[:59, "ill"] = 9
    assert fedbucket.new(frame, site="site", target="ill", task="classification").settings.table.classes[-1] == "9"


def spread(low, high, **extra):
    return Counter({float(value): 3 for value in range(low, high + 1)} | {float(k[1:]): v for k, v in extra.items()})


@pytest.mark.parametrize(
    ("by_file", "codes"),
    [
        ([spread(20, 50, _99=9), spread(20, 85, _99=1)], [[99], [99]]),  # the second file alone would not show it
        ([spread(20, 50, _96=2), spread(20, 110)], [[], []]),  # the tail of a small site
        ([spread(20, 50, _99=9), spread(20, 110)], [[99], []]),
        ([Counter({float(point): 100 for point in range(-1, 5)})], [[]]),  # a scale from −1 to 4
    ],
)
def test_the_other_files_confirm_a_code_or_refute_it(by_file, codes):
    assert confirm_missing_codes(by_file) == codes


@pytest.mark.lengthy
def test_an_estimator_reads_a_code_as_missing_when_it_predicts():
    frame = simulate()
    frame.loc[::31, "bmi"] = 999
    estimator = fedbucket.FederatedRegressor(privacy=False, n_sites=2, options={"site_effects": False})
    estimator.fit(frame[["bmi"]], frame.sbp)
    emptied = frame[["bmi"]].replace(999, np.nan)
    assert estimator.predict(frame[["bmi"]]) == pytest.approx(estimator.predict(emptied))


@pytest.mark.lengthy
@pytest.mark.parametrize(("rows", "model_codes"), [(19, ()), (20, ("999",))])
def test_a_local_model_knows_only_a_frequent_code(rows, model_codes):
    frame = simulate()
    frame.loc[: rows - 1, "bmi"] = 999
    study = fedbucket.new(frame, site="site", target="sbp", model="glm", inputs=["bmi"], privacy=False)
    assert study.settings.table.columns["bmi"].missing_codes == ()
    assert study.run(quiet=True).model().table.columns["bmi"].missing_codes == model_codes
