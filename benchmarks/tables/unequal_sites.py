"""Regressions with site effects at 10 to 50 very unequal sites, for `regression_coverage`.

In the simulated tables, two sites hold most rows, and the smallest has seven. A third of the small sites have no event,
and another third lack a level. Sites with a higher risk treat more patients, so a fit must adjust for site.
"""

from dataclasses import replace
from functools import partial

import numpy as np
import pandas as pd

from benchmarks.tables.regression_tables import RealModel, counts, numbers, read_public_table
from fedbucket.table_models.regression.planning.proposal import RegressionRequest

_LARGE_SITES = (6800, 2900)
_SMALL_SITES = (300, 7)  # the rows of the largest and the smallest of the other sites
_SITE_SD = 0.6  # of the sites' true effects
_STAGE_EFFECTS = np.array([0.0, 0.3, 0.6])
_FOLLOW_UP = 5.0
_LARGEST_COUNT = 10
_INPUTS = ["age", "male", "treated", "stage"]
_REQUESTS = {
    "logistic": RegressionRequest(inputs=_INPUTS),
    "Poisson": RegressionRequest(inputs=_INPUTS, **counts(_LARGEST_COUNT)),
    "survival": RegressionRequest(inputs=_INPUTS, time="years", event="outcome"),
    "linear": RegressionRequest(inputs=_INPUTS, **numbers(-8, 4)),
}


def simulate_sites(kind: str, site_count: int, seed: int = 0) -> pd.DataFrame:
    """Return the rows of all sites. `kind` is "logistic", "Poisson", "survival" or "linear"."""
    random = np.random.default_rng([seed, site_count])
    small_sizes = np.geomspace(*_SMALL_SITES, site_count - len(_LARGE_SITES)).round().astype(int)
    site = np.repeat(np.arange(site_count), [*_LARGE_SITES, *small_sizes])
    is_small = site >= len(_LARGE_SITES)
    can_have_event = ~(is_small & (site % 3 == 0))
    lacks_last_stage = is_small & (site % 3 == 1)

    site_effects = random.normal(0, _SITE_SD, site_count)
    site_effects[: len(_LARGE_SITES)] = (0.0, 0.3)
    age = random.gamma(4, 10, len(site)) + random.normal(0, 8, site_count)[site]
    male = random.integers(2, size=len(site))
    treated = (random.logistic(size=len(site)) < 2 * site_effects[site]).astype(int)
    stage = random.choice(3, len(site), p=[0.4, 0.3, 0.3])
    stage[lacks_last_stage] %= 2
    linear = -3.0 + 0.015 * (age - 40) + 0.3 * treated + _STAGE_EFFECTS[stage] + site_effects[site]
    rows = pd.DataFrame(
        {"site": site, "age": age.round(), "male": male, "treated": treated, "stage": np.array(list("abc"))[stage]}
    )

    if kind == "linear":
        return rows.assign(outcome=(linear + random.standard_normal(len(site))).round(2))
    if kind == "logistic":
        return rows.assign(outcome=(random.logistic(size=len(site)) < linear) * can_have_event.astype(int))
    if kind == "Poisson":
        events = np.minimum(random.poisson(4 * np.exp(linear)), _LARGEST_COUNT)
        return rows.assign(outcome=events * can_have_event)
    event_time = np.where(can_have_event, random.exponential(np.exp(-linear)), np.inf)
    censoring_time = random.uniform(1, _FOLLOW_UP, len(site))
    years = np.minimum(event_time, censoring_time).round(3)
    return rows.assign(years=years, outcome=(event_time <= censoring_time).astype(int))


def _read_covid_tests(site_count: int) -> pd.DataFrame:
    """Return the valid tests of the two largest clinics, and of others that are evenly spaced in size down to seven."""
    rows = read_public_table("medicaldata::covid_testing").query("result != 'invalid'")
    sizes = rows.groupby("clinic_name").size().sort_values(ascending=False, kind="stable")
    others = sizes[sizes >= 7].index[2:]
    positions = np.linspace(0, len(others) - 1, site_count - 2).round().astype(int)
    rows = rows[rows["clinic_name"].isin([*sizes.index[:2], *others[positions]])]
    return rows.assign(positive=(rows["result"] == "positive").astype(int))


def _read_crashes() -> pd.DataFrame:
    """Return the occupants of crashed cars, with the model years that have at least seven."""
    rows = read_public_table("DAAG::nassCDS")
    return rows[rows.groupby("yearVeh")["dead"].transform("size") >= 7]


def _list_models() -> dict[str, RealModel]:
    models = {}
    for kind, request in _REQUESTS.items():
        target = None if request.time else "outcome"
        for site_count in (10, 20, 50):
            source = partial(simulate_sites, kind, site_count)
            models[f"{kind}, {site_count} sites"] = RealModel(source, "site", target, request)

    covid = RegressionRequest(inputs=["age", "gender", "drive_thru_ind", "orderset"])
    for site_count in (10, 20, 49):
        source = partial(_read_covid_tests, site_count)
        models[f"covid, {site_count} clinics"] = RealModel(source, "clinic_name", "positive", covid)
    twenty_clinics = models["covid, 20 clinics"]
    models["covid, Poisson"] = replace(twenty_clinics, request=replace(covid, **counts(1)))
    until_positive = replace(covid, time="pan_day", event="positive")
    models["covid, survival"] = replace(twenty_clinics, target=None, request=until_positive)
    crashes = RegressionRequest(inputs=["seatbelt", "frontal", "sex", "ageOFocc"])
    models["crashes, model years"] = RealModel(_read_crashes, "yearVeh", "dead", crashes)
    return {name: replace(model, request=replace(model.request, site_effects=True)) for name, model in models.items()}


UNEQUAL_SITES = _list_models()
