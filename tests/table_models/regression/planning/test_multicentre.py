"""Regressions across sites: adjustment for site, per-site estimates, the headline effect, and notices of exclusions."""

import json
import re
import tomllib
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest
import statsmodels.api as sm
import statsmodels.formula.api as smf
from statsmodels.stats.meta_analysis import combine_effects

from benchmarks.tables.random_effects import measure_coverage
from fedbucket.learners.kinds import kind_of
from fedbucket.local.simulator import Simulator
from fedbucket.protocol.errors import RequestError, SettingsError
from fedbucket.protocol.sums import Total
from fedbucket.reports.content.reader import read_result
from fedbucket.studies.propose.preparation import FromFiles, prepare_study
from fedbucket.studies.propose.protection import list_weakenings
from fedbucket.studies.propose.study_plan import StudyRequest, plan_first_study
from fedbucket.table_models.proposals.request import Scope
from fedbucket.table_models.regression.estimates import estimate
from fedbucket.table_models.regression.planning.proposal import RegressionRequest
from fedbucket.table_models.regression.planning.specification import change_section
from fedbucket.tables.rows.columns import Split, read_split
from tests.support.learners.members import MEMBERS
from tests.support.studies.member_folders import run

pytestmark = pytest.mark.lengthy
GLM = {"inputs": ["treated", "age"], "main_input": "treated"}
SURVIVAL = GLM | {"time": "days", "event": "died", "group": "treated"}


def simulate(rows=1500):
    """Return three sites' rows. Treatment helps, but sites with sicker patients treat more, so pooling suggests harm.

    `beds` is constant within each site, so its effect cannot be separated from the site's effect.
    """
    random = np.random.default_rng(0)
    site = np.repeat([0, 1, 2], rows)
    treated = random.random(len(site)) < 0.15 + 0.35 * site
    age = random.normal(60, 10, len(site)).round()
    log_time_ratio = 0.5 * treated - site - (age - 60) / 40
    mean_survival_days = 4000 * np.exp(log_time_ratio)
    death_day = np.ceil(random.exponential(mean_survival_days))
    censoring_day = random.integers(300, 2000, len(site))
    columns = {
        "treated": treated.astype(int),
        "age": age,
        "days": np.minimum(death_day, censoring_day),
        "died": (death_day <= censoring_day).astype(int),
    }
    site_names = np.array(["a", "b", "c"])
    beds = 100 + 250 * site**2
    return pd.DataFrame(columns | {"site": site_names[site], "beds": beds})


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("fedbucket.local.run.Pool", Simulator)
    monkeypatch.setattr("fedbucket.local.progress.log_above_progress_line", lambda: None)


def prepare(frame, target="died", same_units=(), **fields):
    """Write one CSV file per site, and draft a study from them. `fields` are those of `RegressionRequest`."""
    for site, rows in frame.groupby("site"):
        rows.drop(columns="site").to_csv(f"{site}.csv", index=False)
    files = [Path(f"{site}.csv") for site in frame.site.unique()]
    is_survival = "time" in fields
    scope = Scope(None if is_survival else target, same_units=same_units)
    request = StudyRequest(analysis=RegressionRequest(**fields), scope=scope)
    return prepare_study(FromFiles(Path("study"), files), request)


def fit(prepared, seed=0):
    """Return the result of all rounds in memory, with seeded noise."""
    kind = kind_of(prepared.settings)
    random = np.random.default_rng(seed)
    learner = kind.learner
    state = kind.learner.initial_state()
    splits = {}
    for site in prepared.settings.roster:
        training, held_out = read_split(f"{site}.csv", kind.table)
        splits[site] = Split(kind.mark_rows(training, site), held_out)
    for round_, planned in enumerate(learner.plan):
        parts = {
            site: Total(learner.for_site(site).row_sum(round_, state, split), noise_sd=0.0)
            for site, split in splits.items()
        }
        sd = learner.study.noise_at(planned.share)
        exact = sum(part.values for part in parts.values())
        noise = sd * random.standard_normal(planned.size)
        state = learner.advance(round_, state, Total(exact + noise, sd, parts=parts))
    estimates = estimate(kind.read_predictor(kind.table, state))
    return kind.present({"regression": estimates.model_dump(mode="json")})


def read_data(result, name):
    (table,) = (table_data for table_data in result.data if table_data.name == name)
    return pd.DataFrame(table.rows, columns=table.columns).set_index(table.columns[0])


def read_notices(source, code):
    return " ".join(str(notice) for notice in source.notices if notice.code == code)


def plan_study(prepared, **changes):
    """Return the plan for running a drafted study in the consortium MEMBERS, with `changes` to its settings."""
    draft = tomllib.loads(prepared.trial.files["federation.toml"].decode())
    return plan_first_study(draft, "the draft", MEMBERS, StudyRequest("next", "Why?", changes))


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("fields", [GLM, SURVIVAL])
def test_the_default_adjusts_for_site(fields):
    adjusted = prepare(simulate(), **fields, site_effects=None)
    declined = prepare(simulate(), **fields, site_effects=False)
    adjusted_result = fit(adjusted)
    confounded_result = fit(declined)
    adjusted_ratio = read_data(adjusted_result, "coefficients").ratio["treated: 1"]
    confounded_ratio = read_data(confounded_result, "coefficients").ratio["treated: 1"]
    assert adjusted_ratio < 1 < confounded_ratio
    assert ", adjusted for site" in str(adjusted_result.answer)
    assert "not adjusted for site" in str(confounded_result.answer)


def test_only_a_fit_that_needs_the_site_penalty_has_it():
    frame = simulate()
    adjusted = prepare(frame, **GLM)
    assert adjusted.settings.table.glm.site_penalty
    assert not plan_study(adjusted, privacy={"mechanism": "none"}).settings.table.glm.site_penalty
    assert plan_study(adjusted, **{"privacy.epsilon": 0.1}).settings.table.glm.site_penalty
    assert not prepare(frame, **GLM, site_effects=False).settings.table.glm.site_penalty
    assert not prepare(frame, **FAMILIES["gaussian"]).settings.table.glm.site_penalty


def with_large_categories(frame):
    """Add two categories of 100 levels each, which leave no room for site effects within the limit of 200 terms."""
    x_levels = frame.index % 100
    run_numbers = frame.index // 7  # z changes every 7 rows, so that it does not copy x
    z_levels = run_numbers % 100
    return frame.assign(x=[f"x{level}" for level in x_levels], z=[f"z{level}" for level in z_levels])


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize("private", [False, True])
@pytest.mark.parametrize("ridge", [0.0, 0.1])
def test_a_site_level_input_leaves_the_other_estimates_adjusted(private, ridge):
    frame = simulate(3000).assign(teaching=lambda rows: np.where(rows.site == "b", "yes", "no"))
    prepared = prepare(frame, inputs=["treated", "age", "teaching"], private=private, ridge=ridge)
    assert "'teaching' cannot be separated" in read_notices(prepared, "withheld")
    coefficients = read_data(fit(prepared), "coefficients")
    expected, _ = fit_reference("binomial", frame, " + site")
    assert coefficients.low["treated: 1"] < expected < coefficients.high["treated: 1"] < 0
    assert "separated from site" in coefficients.withheld["teaching: yes"]


def test_a_small_study_keeps_its_site_effects_and_foresees_withheld_intervals():
    prepared = prepare(simulate(60), **GLM)
    assert prepared.settings.table.glm.site_effects == ("a", "b", "c")
    assert "likely to be withheld" in read_notices(prepared, "excess-noise")


def test_site_effects_beyond_the_limit_of_terms_are_refused():
    frame = with_large_categories(simulate())
    with pytest.raises(SettingsError, match="3 sites count too"):
        prepare(frame, inputs=["x", "z"], private=False)
    assert prepare(frame, inputs=["x", "z"], private=False, site_effects=False).settings.table.glm.site_effects == ()
    pilot = prepare(frame.assign(site="a"), inputs=["x", "z"], private=False)
    with pytest.raises(SettingsError, match="3 sites count too"):
        kind_of(plan_study(pilot).settings).forecast()


def test_pilot_draft_gets_site_effects():
    pilot = prepare(simulate().assign(site="a"), **GLM)
    assert pilot.settings.table.glm.site_effects == ()
    assert plan_study(pilot).settings.table.glm.site_effects == ("genoa", "basel", "lyon")
    # Version 4 of an exact fit withholds the terms that it cannot separate, instead of failing.
    assert plan_study(pilot, privacy={"mechanism": "none"}).settings.table.glm.version == 4
    low_budget = plan_study(pilot, **{"privacy.epsilon": 0.1})
    assert low_budget.settings.table.glm.site_effects == ("genoa", "basel", "lyon")


@pytest.mark.parametrize("choice", [True, False])
def test_explicit_choice_of_site_effects_survives_a_low_budget(choice):
    plan = plan_study(prepare(simulate(100), **GLM, site_effects=choice), **{"privacy.epsilon": 0.1})
    assert bool(plan.settings.table.glm.site_effects) == choice


def test_a_private_survival_study_can_be_repeated_without_noise():
    """An exact survival model is stratified by site, so the private study's site effects must be dropped."""
    private = prepare(simulate(100), **SURVIVAL, site_effects=True)
    assert plan_study(private, privacy={"mechanism": "none"}).settings.table.survival.site_effects == ()


def fit_reference(family, frame, extra_terms=""):
    """Return statsmodels' treatment coefficient and its standard error. `extra_terms` extends a GLM's formula."""
    if family == "cox":
        reference = smf.phreg(
            "days ~ treated + age", frame, frame.died.values, strata=frame.site.values, ties="efron"
        ).fit()
        return reference.params[0], reference.bse[0]
    families = {"binomial": ("died", sm.families.Binomial()), "gaussian": ("days", sm.families.Gaussian())}
    target, distribution = families[family]
    reference = smf.glm(f"{target} ~ treated + age{extra_terms}", frame, family=distribution).fit(tol=1e-12)
    return reference.params["treated"], reference.bse["treated"]


FAMILIES = {"binomial": GLM, "gaussian": GLM | {"target": "days", "bounds": (0, 2000)}, "cox": SURVIVAL}
WITH_BEDS = {"inputs": ["treated", "age", "beds"], "site_effects": True}


@pytest.mark.parametrize("family", FAMILIES)
def test_exact_fit_withholds_only_the_site_level_term(family):
    frame = simulate(200)
    result = fit(prepare(frame, **FAMILIES[family] | WITH_BEDS, private=False))
    treatment = read_data(result, "coefficients").loc["treated: 1"]
    assert (treatment.estimate, treatment.standard_error) == pytest.approx(
        fit_reference(family, frame, " + site"), rel=1e-6
    )
    assert "beds. It cannot be separated from site" in read_notices(result, "withheld")


def test_private_fit_withholds_the_site_level_term():
    prepared = prepare(simulate(), **FAMILIES["gaussian"] | WITH_BEDS)
    for seed in range(4):
        coefficients = read_data(fit(prepared, seed), "coefficients")
        assert "separated from site" in coefficients.withheld["beds"]
        assert coefficients.standard_error["treated: 1"] > 0


@pytest.mark.parametrize("family", FAMILIES)
def test_per_site_estimates_and_their_summary_equal_statsmodels(family):
    frame = simulate(200)
    # Site c gets the opposite effect, for heterogeneity. Site d treats everyone, so it has no estimate of its own.
    frame.loc[frame.site == "c", "treated"] = 1 - frame.treated
    prepared = prepare(
        pd.concat([frame, frame.tail(50).assign(site="d", treated=1)]), **FAMILIES[family], private=False, per_site=True
    )
    result = fit(prepared)
    expected = np.array([fit_reference(family, rows) for _, rows in frame.groupby("site")])
    by_site = read_data(result, "by-site")
    summary = read_data(result, "random-effects").iloc[0]
    np.testing.assert_allclose(by_site[["estimate", "standard_error"]][:3], expected, rtol=1e-5)
    site_estimates, standard_errors = expected.T
    pooled = combine_effects(site_estimates, standard_errors**2, method_re="dl")  # DerSimonian-Laird
    assert (summary.estimate, summary.i_squared) == pytest.approx((pooled.mean_effect_re, pooled.i2), rel=1e-4)
    # The expected interval is the wider of statsmodels' two random-effects intervals: plain and Hartung-Knapp.
    _, plain_interval, _, hartung_knapp_interval = pooled.conf_int(use_t=True)
    wider_interval = max(plain_interval, hartung_knapp_interval, key=np.ptp)
    assert (summary.low, summary.high) == pytest.approx(wider_interval, rel=1e-4)
    (forest,) = (table for table in result.list_tables() if table.name == "by-site")
    site_d_row = forest.rows[4]  # after the heading and the sites a, b and c
    assert site_d_row.cells[0] == "not fitted: constant or collinear"
    assert "whole fit" in read_notices(prepared, "per-site")


def test_random_effects_interval_covers_the_mean_effect():
    assert 0.93 < measure_coverage("equal", sites=5, tau=0.5, studies=1000) < 0.98


@pytest.mark.parametrize(
    ("was_per_site", "is_private", "is_weaker"),
    [(True, True, False), (True, False, False), (False, True, False), (False, False, True)],
)
def test_when_site_effects_count_as_weaker_protection(was_per_site, is_private, is_weaker):
    """Exact site effects reveal figures per site. That weakens protection unless the earlier study did so too."""
    earlier = prepare(simulate(100), **SURVIVAL, private=False, per_site=was_per_site)
    later = prepare(simulate(100), **GLM, private=is_private, site_effects=True)
    assert bool(list_weakenings(earlier.settings, later.settings)) == is_weaker


def test_only_separation_in_the_main_input_drops_a_site():
    frame = simulate(300)
    is_rare = frame.index % 20 == 0
    frame["rare"] = is_rare.astype(int)
    # A group without deaths causes separation: in the main input at site a, and in a covariate at site b.
    frame.loc[frame.eval("(site == 'a' and treated == 1) or (site == 'b' and rare == 1)"), "died"] = 0
    prepared = prepare(frame, **GLM | {"inputs": ["treated", "age", "rare"]}, private=False, per_site=True)
    by_site = read_data(fit(prepared), "by-site")
    assert by_site.problem["a"] == "separation"
    # At site b, the coefficient of `rare` tends to −∞, which has the same effect as leaving out the rare rows.
    expected, _ = fit_reference("binomial", frame.query("site == 'b' and rare == 0"))
    assert by_site.estimate["b"] == pytest.approx(expected, rel=1e-3)


def test_per_site_study_runs_verifies_and_obeys_min_rows():
    frame = simulate(100)
    frame.loc[frame.site == "c", "age"] = np.nan
    prepare(frame, **GLM, private=False, per_site=True).trial.write()
    result = read_result(json.loads(run("run", "study/federation.toml", "--json").stdout))
    assert "sites (a and b)" in result.methods[0]
    assert "33" in read_notices(result, "rows-left-out")  # per cent: all rows of site c lack an age
    assert run("verify", "runs/study").exit_code == 0
    client = Path("study/clients/a.toml")
    client.write_text(f"min_rows = 101\n{client.read_text()}")
    assert "min_rows = 101 is not met" in run("check", client, "--study", "study/federation.toml").output


def test_the_report_of_an_exact_study_has_one_notice_of_no_privacy():
    prepare(simulate(100).query("site != 'c'"), **GLM, private=False).trial.write()
    run("run", "study/federation.toml", "--out", "exact")
    page = Path("exact/report.html").read_text()
    assert page.count('<li class="exact">') == 1
    assert '<li class="exact">This study has no differential privacy. The coordinator can reconstruct' in page


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        (GLM | {"per_site": True}, "per_site"),  # this option needs `private=False`
        ({"per_site": True, "private": False}, "main_input"),
        (GLM | {"horizon": 5}, "horizon"),
        (SURVIVAL | {"horizon": 9000}, "horizon"),  # the follow-up ends before day 2,000
        (SURVIVAL | {"steps": 51}, "steps"),  # the limit is 50
    ],
)
def test_an_option_that_cannot_apply_is_named(fields, field):
    with pytest.raises(RequestError) as raised:
        prepare(simulate(50), **fields)
    assert raised.value.field == field


def test_survival_result_has_ratio_medians_and_horizon():
    frame = simulate(300)
    prepared = prepare(frame, **SURVIVAL, private=False, horizon=1000)
    result = fit(prepared)
    grid = prepared.settings.table.survival.grid
    log_hazard_ratio, _ = fit_reference("cox", frame)
    assert result.answer.key.startswith(f"{np.exp(log_hazard_ratio):.2f}")
    assert "stratified by site" in result.answer.after
    assert result.context[0].startswith("At 1000 days, unadjusted")
    assert {365, 730} < set(grid)
    fewest_group_events = frame.groupby("treated").died.sum().min()
    events_per_interval = fewest_group_events / len(grid)
    # The grid must leave each group ten events per interval, without being much coarser than that.
    assert 10 <= events_per_interval <= 22
    assert not read_notices(prepared, "event-times")
    treated = frame.query("treated == 1")
    median = read_data(result, "median-survival").loc["1"]
    expected = sm.SurvfuncRight(treated.days, treated.died).quantile(0.5)
    assert median["median"] == pytest.approx(expected, rel=0.05)
    assert median.low < expected < median.high


def test_more_steps_warn_that_event_times_can_show():
    prepared = prepare(simulate(300), **SURVIVAL, private=False, steps=50)
    assert 25 <= len(prepared.settings.table.survival.grid) <= 50
    assert "min_rows does not cover" in read_notices(prepared, "event-times")


def test_censored_rows_without_a_time_only_warn():
    frame = simulate(200)
    prepared = prepare(frame.assign(days=frame.days.where(frame.died == 1)), **SURVIVAL)
    assert "'died' = '0' are left out" in read_notices(prepared, "biased-exclusion")
    prepared.trial.write()
    checked = json.loads(run("check", "study/clients/a.toml", "--study", "study/federation.toml", "--json").stdout)
    assert checked["fits"]
    details = [notice["detail"] for notice in checked["notices"] if notice["code"] == "biased-exclusion"]
    assert len(details) == 2  # one notice that many rows are left out, and one that this depends on the outcome
    assert all("'days'" in detail for detail in details)


@pytest.mark.parametrize(
    ("lost", "expected"),
    [
        ("index % 20 == 0", ""),
        ("index % 4 == 0", "Many rows are left out,"),
        ("index % 5 == 0 and site == 'b'", "Many rows are left out at b"),
        ("index % 6 == 0 and died == 1", "Which rows are left out depends"),
    ],
)
def test_new_warns_of_many_or_selective_exclusions_only(lost, expected):
    frame = simulate(200)
    prepared = prepare(frame.assign(age=frame.age.mask(frame.eval(lost))), **GLM)
    text = read_notices(prepared, "biased-exclusion")
    if expected:
        assert text.startswith(expected)
    else:
        assert text == ""


def simulate_cluster_trial(rows=1500):
    frame = simulate(rows)
    return frame.assign(treated=(frame.site == "c").astype(int))


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize("site_effects", [None, False, True])
@pytest.mark.parametrize("private", [False, True])
@pytest.mark.parametrize("fields", [*FAMILIES.values(), GLM | {"family": "poisson", "bounds": (0, 1)}])
def test_a_site_level_input_has_no_interval(fields, private, site_effects):
    result = fit(prepare(simulate_cluster_trial(), **fields, private=private, site_effects=site_effects))
    coefficients = read_data(result, "coefficients")
    uncertainty = ["standard_error", "low", "high", "p_value", "ratio_low", "ratio_high"]
    assert coefficients.loc["treated: 1", uncertainty].isna().all()
    assert coefficients.p_value["age"] < 0.05
    assert "cannot be separated from site" in read_notices(result, "withheld")
    assert str(result.answer).startswith("No ")


def simulate_blurred_trial(blur):
    """Return a cluster trial whose arm is not quite constant within sites."""
    frame = simulate_cluster_trial(600)
    if blur == "jitter":
        return frame.assign(treated=frame.treated + np.random.default_rng(0).normal(0, 0.05, len(frame)).round(2))
    level, step = {"few unsure": ("unsure", 20), "many unsure": ("unsure", 2), "crossover": ("b", 50)}[blur]
    frame["treated"] = frame.treated.map({0: "a", 1: "b"})
    frame.loc[::step, "treated"] = level
    return frame


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize("private", [False, True])
@pytest.mark.parametrize("blur", ["few unsure", "many unsure", "crossover", "jitter"])
def test_a_nearly_site_level_input_has_no_unadjusted_interval(blur, private):
    prepared = prepare(simulate_blurred_trial(blur), same_units=["treated"], **GLM, private=private, site_effects=False)
    assert "'treated' cannot be separated" in read_notices(prepared, "site-confounding")
    coefficients = read_data(fit(prepared), "coefficients")
    assert coefficients.filter(like="treated", axis=0).p_value.isna().all()
    assert coefficients.p_value.notna()["age"]


def test_a_nearly_site_level_input_loses_its_interval_with_the_site_effects():
    adjusted = prepare(simulate_blurred_trial("jitter"), same_units=["treated"], **GLM, private=False)
    assert read_data(fit(adjusted), "coefficients").p_value.notna()["treated"]
    table = change_section(adjusted.settings.table, site_effects=False)
    unadjusted = SimpleNamespace(settings=adjusted.settings.model_copy(update={"table": table}))
    assert read_data(fit(unadjusted), "coefficients").p_value.isna()["treated"]


def test_curves_of_whole_sites_get_a_warning():
    result = fit(prepare(simulate_cluster_trial(200), time="days", event="died", group="treated", inputs=[""]))
    assert "whole sites" in read_notices(result, "narrow-intervals")


def test_a_derived_study_keeps_the_site_level_inputs():
    schema = prepare(simulate_cluster_trial(200), **GLM).settings.table
    derived = RegressionRequest(inputs=["treated"], site_effects=False).propose_from_schema(schema, Scope())
    assert derived.glm.site_level == ("treated",)


def test_an_unadjusted_result_states_its_assumption():
    result = fit(prepare(simulate(200), **GLM, site_effects=False, private=False))
    assert "varies within sites" in read_notices(result, "not-adjusted-for-site")


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("codes", [["250.1", "401.9", "38.2"], ["250.10", "250.1", "401.9"], ["007", "120", "033"]])
def test_the_advised_reference_is_a_level(codes):
    frame = simulate(200).assign(code=np.resize([codes[0], *codes], 600))
    frame.loc[::7, "code"] = np.resize([f"{500 + 7 * index}" for index in range(12)], 86)
    advice = re.search(r"--reference (code=[\d.]*\d)", read_notices(prepare(frame, inputs=["code"]), "doubtful-column"))
    table = prepare(frame, inputs=["code"], references=[advice[1]]).settings.table
    assert table.columns["code"].reference == codes[0]
    with pytest.raises(RequestError, match=f"the levels are .*'{codes[0]}'"):
        prepare(frame, inputs=["code"], references=["code=250"])


def test_site_effects_can_be_set_to_false():
    table = prepare(simulate(200), **GLM, site_effects=True).settings.table
    assert change_section(table, site_effects=False).glm.site_effects == ()
    with pytest.raises(RequestError, match='expected "auto", false'):
        change_section(table, site_effects="no")


def test_weak_effects_without_an_interval_keep_the_normal_prior():
    prepared = prepare(simulate_marker(0, rows=200), inputs=["marker", "ward", "treated", "age"])
    table = change_section(prepared.settings.table, prior="normal")
    normal = SimpleNamespace(settings=prepared.settings.model_copy(update={"table": table}))
    coefficients = read_data(fit(prepared), "coefficients")
    assert coefficients.low.isna().any()
    assert coefficients.estimate.equals(read_data(fit(normal), "coefficients").estimate)


def simulate_marker(strength, rows=450):
    frame = simulate(rows)
    random = np.random.default_rng(1)
    marker = random.uniform(-1.7, 1.7, len(frame)).round(2)
    died = strength * marker + random.logistic(size=len(frame)) > 0
    return frame.assign(marker=marker, ward=random.choice(list("enws"), len(frame)), died=died.astype(int))


def test_a_strong_effect_without_an_interval_keeps_its_size():
    prepared = prepare(simulate_marker(5), inputs=["marker", "ward", "treated", "age"])
    markers = [read_data(fit(prepared, seed), "coefficients").loc["marker"] for seed in range(3)]
    assert all(marker.withheld for marker in markers)
    assert np.median([marker.estimate for marker in markers]) == pytest.approx(5, rel=0.3)


@pytest.mark.parametrize(("strength", "rows", "is_withheld"), [(10, 450, True), (1, 1000, False)])
def test_new_foresees_withheld_intervals(strength, rows, is_withheld):
    prepared = prepare(simulate_marker(strength, rows), inputs=["marker", "ward", "treated", "age"])
    wards = read_data(fit(prepared, seed=5), "coefficients").filter(like="ward", axis=0)
    assert wards.low.isna().all() == is_withheld
    assert ("rehearsals" in read_notices(prepared, "excess-noise")) == is_withheld
