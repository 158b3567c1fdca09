"""`fedbucket.new`, from a data frame to a result.

Two fixtures come from conftest.py. `frame` has 900 patients, with the columns age, treated, died and hospital (São
Paulo, St. Mary's or Zürich). `scratch` is the folder for temporary files.
"""

import gc
import io
import re
import subprocess
import sys
import warnings
from datetime import time
from pathlib import Path

import docx
import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest
import statsmodels.formula.api as smf

import fedbucket
from fedbucket.api.arguments import list_options
from fedbucket.api.creation import ModelOptions
from fedbucket.api.study import DelayedStream
from fedbucket.protocol.errors import FedbucketError
from fedbucket.table_models.proposals.choice import list_request_classes
from tests.support.studies.member_folders import run as command

pytestmark = [pytest.mark.lengthy, pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")]
ROOT = Path(__file__).parents[2]
EXACT = {"site": "hospital", "target": "died", "privacy": False}


def test_exact_odds_ratios_equal_those_of_statsmodels(frame):
    run = fedbucket.new(frame, model="glm", inputs=["treated", "age"], **EXACT).run()
    estimate = run.result.estimates.frame().set_index("term").loc["treated: true"]
    fit = smf.logit("died ~ treated + age + hospital", frame).fit(disp=0)
    term = "treated[T.True]"
    expected = [fit.params[term], *fit.conf_int().loc[term], fit.pvalues[term], np.exp(fit.params[term])]
    assert list(estimate[["estimate", "low", "high", "p", "ratio"]]) == pytest.approx(expected, rel=1e-4)
    assert run.model().estimates.coefficients.frame().ratio.dtype == float
    paragraphs = [paragraph.text for paragraph in docx.Document(run.export("paper.docx")).paragraphs]
    assert run.result.answer in " ".join(paragraphs)


@pytest.mark.slow
def test_exact_results_equal_those_of_the_commands(frame):
    frame.to_csv("all.csv", index=False)
    command("new", "s", "--from", "all.csv", "--site-column", "hospital", "--target", "died", "--no-privacy")
    command("run", "s/federation.toml", "--simulate", "--no-baselines")
    run = fedbucket.new(frame, **EXACT).run(baselines=False)
    pd.testing.assert_frame_equal(run.result.estimates.frame(), fedbucket.open("runs/s").result.estimates.frame())
    command("statistics", "s/federation.toml", "--by", "treated", "--out", "counted")
    estimates = fedbucket.new(frame, model="statistics", by="treated", **EXACT).run().result.estimates.frame()
    table = estimates.set_index(["term", "group"]).estimate
    expected = fedbucket.open("counted").result.estimates.frame().set_index(["term", "group"]).estimate
    assert table.to_dict() == pytest.approx(expected.to_dict())
    assert table["age: mean", "treated: true"] == pytest.approx(frame.age[frame.treated].mean())


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("library", ["pandas", "polars", "arrow"])
def test_column_types_are_kept_and_rare_levels_dropped(frame, library):
    rng = np.random.default_rng(0)
    levels = ["low", "mid", "high", "secret", "unused"]
    # Of the 900 rows, one has the level "secret", and none has "unused".
    frame["grade"] = pd.Categorical(["secret", *rng.choice(levels[:3], 899)], levels, ordered=True)
    frame["visits"] = pd.array([None] * 30 + list(rng.integers(20, size=870)), "Int64")
    frame["stay"] = pd.to_timedelta(rng.integers(1, 900, 900), "h")
    frame["seen"] = pd.Timestamp("2020-01-01") + pd.to_timedelta(rng.integers(900, size=900), "D")
    if library == "polars":
        ordered_grade = pl.col("grade").cast(pl.String).cast(pl.Enum(levels))
        frame = pl.from_pandas(frame).with_columns(ordered_grade)
    elif library == "arrow":
        frame = pa.table(frame)
    study = fedbucket.new(frame, model="glm", **EXACT)
    columns = study.settings.table.columns
    assert columns["grade"].levels == ("low", "mid", "high")
    assert columns["treated"].levels == ("false", "true")
    assert columns["visits"].kind == "numeric"
    assert columns["seen"].kind == "date"
    assert columns["stay"].duration == "days"
    # The pattern matches "secret" only in a list of levels, and not in the setting holdout = "secret".
    assert not re.search(r'"secret",|"secret"\]|unused', study.save("draft").read_text())
    model = study.run().model()
    as_pandas = frame if library == "pandas" else frame.to_pandas()
    with warnings.catch_warnings(action="ignore"):
        risks = model.predict_proba(frame)
        assert np.isnan(risks[0]).all()  # the model lacks this row's level
        assert risks[1:] == pytest.approx(model.predict_proba(as_pandas)[1:])


def test_awkward_pandas_columns_are_read_and_the_frame_is_unchanged(frame):
    frame = frame.assign(band=pd.cut(frame.age, [0, 55, 65, 200]), mixed=[1, "a", None] * 300).set_index("hospital")
    before = frame.copy()
    columns = fedbucket.new(frame, **EXACT).settings.table.columns
    assert columns["band"].levels == ("(0, 55]", "(55, 65]", "(65, 200]")
    assert set(columns["mixed"].levels) == {"", "1", "a"}
    pd.testing.assert_frame_equal(frame, before)


def test_sites_can_be_a_dict_of_frames_and_paths(frame):
    frame["patient_id"] = np.arange(900) // 3
    frame[:450].to_csv("north.csv", index=False)
    tables = {"Nord Süd": "north.csv", "東京": frame[450:]}
    study = fedbucket.new(tables, target="died", inputs=["age"], person="patient_id")
    assert study.sites == {"Nord Süd": "nord-sud", "東京": "site-2"}
    assert list(study.settings.table.inputs) == ["age"]
    assert study.settings.guarantee.unit == "person"
    counted = fedbucket.new(tables, model="counts", include=["age >= 60"], privacy=False, person="").run()
    assert counted.result.estimates.frame().estimate.iloc[-1] == (frame.age >= 60).sum()


def test_a_run_is_validated_and_a_horizon_takes_a_frame(frame):
    run = fedbucket.new(frame, model="glm", **EXACT).run()
    validation = fedbucket.new(frame, site="hospital", validate=run, privacy=False).run().result
    assert 0.75 < validation.estimates.frame().set_index("term").estimate["auc"] < 0.9
    frame["days"] = np.random.default_rng(1).exponential(300, 900).round(1)
    survival = fedbucket.new(frame, site="hospital", time="days", event={"died": 1}, privacy=False).run()
    frame.to_csv("own.csv", index=False)
    cases = frame[:5]
    risks_from_frame = survival.model().at_horizon(100, frame).predict(cases)
    risks_from_file = survival.model().at_horizon(100, "own.csv").predict(cases)
    assert risks_from_frame == pytest.approx(risks_from_file)
    for table in (*validation.tables.values(), *survival.result.tables.values()):
        assert not table.frame().select_dtypes("number").empty, table.name


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"site": None}, r"^site: .*sites="),
        ({"site": "clinic"}, "^site: expected one of the columns"),
        ({"site": "age"}, "^site: expected 2 to 100 sites"),
        ({"target": "dead"}, "^target: sao-paulo: expected a column 'dead'"),
        ({"inputs": ["height"]}, "^inputs: .*'height'"),
        ({"model": "glm", "inputs": ["height"]}, "^inputs: .*'height'"),
        ({"model": "trees"}, "^model: .*privacy="),
        ({"model": "survival"}, "^time: is missing"),
        ({"family": "poisson"}, "^family: applies only with model='glm'"),
        ({"model": "glm", "ridge": -1}, "^ridge: expected a number of at least 0"),
        ({"model": "glm", "target": "age"}, "bounds"),
        ({"epsilon": 0}, "^epsilon: "),
        ({"epsilon": 1, "privacy": False}, "^epsilon: "),
    ],
)
def test_an_error_names_the_argument_and_leaves_no_file(frame, scratch, arguments, message):
    with pytest.raises(FedbucketError, match=message) as caught:
        fedbucket.new(frame, **{"site": "hospital", "target": "died"} | arguments)
    assert " --" not in str(caught.value)  # no command-line flag
    assert str(scratch) not in str(caught.value)
    assert list(scratch.glob("*/*")) == []


def test_every_cli_option_is_a_documented_argument(frame):
    names = set()
    for request in list_request_classes():
        names.update(list_options(request))
    names.discard("inputs")  # `new` declares this argument itself, outside ModelOptions
    assert names == ModelOptions.__annotations__.keys()
    reference = (ROOT / "docs/reference/api.md").read_text()
    assert [name for name in names if f"`{name}`" not in reference] == []
    with pytest.raises(TypeError, match="Did you mean 'target'"):
        fedbucket.new(frame, site="hospital", traget="died")


def test_notices_are_warnings_at_the_line_of_the_caller(frame):
    with pytest.warns(fedbucket.StudyWarning, match="no differential privacy") as caught:
        fedbucket.new(frame, **EXACT)
    assert caught[0].filename == __file__


def test_no_copy_of_the_rows_outlasts_a_call(frame, scratch):
    study = fedbucket.new(frame, model="glm", **EXACT)
    assert list(scratch.glob("*/*")) == []
    run = study.run()
    (run_folder,) = scratch.glob("*/*")
    assert run_folder.stat().st_mode & 0o077 == 0  # no access for group or others
    assert list(run_folder.rglob("*.parquet")) == []
    assert "all rows are on this machine, and no real budget is charged" in run.result.privacy
    del run
    gc.collect()
    assert [*scratch.glob("*/*"), *Path().iterdir()] == []
    study.save("draft")
    assert [path.name for path in Path("draft").iterdir()] == ["federation.toml"]
    study.save("whole", rows=True)
    saved_tables = Path("whole/data").glob("*.parquet")
    permissions = {path.stat().st_mode & 0o777 for path in saved_tables}
    assert permissions == {0o600}  # only the owner has access
    assert fedbucket.run("whole", simulate=True).result.answer
    with pytest.raises(FedbucketError, match="expected a new folder"):  # the run above has created runs/study
        study.run(out="runs/study")


def test_notebook_html_is_complete_and_escaped(frame):
    run = fedbucket.new(frame.rename(columns={"age": "<script>$x$"}), model="glm", **EXACT).run()
    for html in (run._repr_html_(), run.result.estimates._repr_html_()):
        assert "<script" not in html
        assert "&lt;script&gt;" in html
    assert re.search(r"(?s)Warning:.*<table>.*image/svg\+xml.*rehearses", run._repr_html_())


def test_only_a_long_run_shows_progress():
    out = io.StringIO()
    # The clock reads 0 s at the start, 1 s at the first write, and 9 s at the second.
    times = iter([0, 1, 9])
    stream = DelayedStream(out, lambda: next(times))
    stream.writelines(["early", "late"])
    assert out.getvalue() == "late"


def test_importing_the_package_imports_no_library():
    code = "import sys, fedbucket; print({'numpy', 'pandas', 'pydantic', 'sklearn'} & set(sys.modules))"
    assert subprocess.check_output([sys.executable, "-c", code], text=True).strip() == "set()"


def test_a_model_scores_typed_columns_as_it_was_fitted_on_them(frame):
    # Each of four inputs takes one of two values, chosen by a random bit. The score is almost exactly the bits' sum.
    bits = np.random.default_rng(0).integers(2, size=(4, 900))
    typed = frame[["hospital"]].assign(
        dose=np.float32([0.1, 0.3])[bits[0]],
        code=np.array([b"a", b"b"], object)[bits[1]],
        shift=np.array([time(6), time(18)])[bits[2]],
        wave=pd.Categorical(pd.to_datetime(["2020-01-01", "2021-01-01"])[bits[3]]),
        score=bits.sum(axis=0) + frame.age / 1e4,
    )
    study = fedbucket.new(typed, site="hospital", target="score", model="glm", site_effects=False, privacy=False)
    model = study.run().model()
    arrow_backed = typed.astype({"dose": "float32[pyarrow]"})
    for form in (
        typed,
        typed.set_index("code"),
        arrow_backed,
        pa.table(typed),
        pl.from_pandas(typed.astype({"wave": "datetime64[s]"})),
    ):
        assert model.predict(form) == pytest.approx(typed.score.to_numpy(), abs=0.01)


def test_plot_table_does_not_clash_with_an_export(frame):
    tables = fedbucket.new(frame, model="glm", main_input="treated", per_site=True, **EXACT).run().result.tables
    # The exported table of coefficients has the name "by-site", so the plot's table of ratios gets a suffix.
    plotted = tables["by-site-plot"].frame()
    exported = tables["by-site"].frame()
    site_odds_ratios = list(np.exp(exported.estimate))
    assert list(plotted.estimate[:3]) == pytest.approx(site_odds_ratios)
    assert plotted.measure[0].startswith("Odds ratio")


def test_the_comparison_has_its_gains_and_means_as_numbers(frame):
    tables = fedbucket.new(frame, secure_aggregation=False, **EXACT).run().result.tables
    auc = tables["comparison"].frame().query("metric == 'auc'").set_index(["model", "site"])
    federated = auc.loc["federated"]
    alone = auc.loc["best_alone"]
    assert list(alone.gain) == pytest.approx(list(federated.value - alone.value))
    mean = tables["means"].frame().set_index(["metric", "model"]).value["auc", "federated"]
    assert mean == pytest.approx(np.average(federated.value, weights=federated.rows))
    # "-2" marks the second metric.
    assert tables["gain-by-site-2"].frame().caption[0] == "Log loss at each site, on its own held-out rows"


def test_another_unit_is_refused_with_the_name_of_its_site(frame):
    frame.loc[frame.hospital == "Zürich", "age"] *= 12  # months instead of years
    with pytest.raises(FedbucketError, match=r"(?s) in zurich\..*same_units=\[.age.\]"):
        fedbucket.new(frame, model="glm", inputs=["age"], **EXACT)


def test_notices_name_sites_instead_of_temporary_files(frame):
    frame["smoker"] = np.where(frame.index % 2, "yes", "no")
    frame.loc[frame.hospital == "Zürich", "smoker"] = frame.smoker.map({"yes": "1", "no": "0"})
    frame.loc[frame.hospital == "São Paulo", "treated"] = False
    text = repr(fedbucket.new(frame, model="glm", inputs=["smoker"], include=["treated = true"], **EXACT))
    assert "recode the column in the data frame" in text
    assert "sao-paulo has no usable row" in text
    assert not re.search(r"\.parquet|client\.toml", text)


def test_the_forecast_for_changed_settings_is_a_warning(frame):
    study = fedbucket.new(frame, site="hospital", target="died", model="glm", epsilon=50)
    with warnings.catch_warnings(action="error"), pytest.raises(fedbucket.StudyWarning, match="likely to be withheld"):
        study.run(changes={"privacy.epsilon": 0.5}, quiet=True)
