"""The additive model's site effects, which give each site its own intercept. `classes = 0` means a numeric target.

`pair_rounds` adds a second fit, for interactions between pairs of inputs.
"""

import numpy as np
import pytest

from fedbucket.comparisons.site_calibration import find_miscalibration
from fedbucket.learners.evaluation.table_metrics import auc
from tests.support.data.tables import table_of
from tests.support.learners.additive_sites import INPUTS, draw, fit_sites

pytestmark = pytest.mark.lengthy
LEVELS = {"hill": -2.5, "port": 0.0, "town": -1.0}  # each site's true intercept, which is also its mean age


def unequal_sites(classes=2):
    """Age has no effect, but the sites with older patients have more events."""
    return {
        site: draw(1500, seed, classes, level=level, mean_age=level)
        for seed, (site, level) in enumerate(LEVELS.items())
    }


def list_miscalibrated(model, sites):
    outputs = {site: model.at_site(site).predictor.outputs(rows.values) for site, rows in sites.items()}
    return [site for site, rows in sites.items() if find_miscalibration(model.table, [(outputs[site], rows)])]


@pytest.mark.parametrize("noise_sd", [0.0, 1.3])
@pytest.mark.parametrize("classes", [0, 2, 3])
def test_site_differences_are_not_attributed_to_an_input(classes, noise_sd):
    sites = unequal_sites(classes)
    with_effects, _ = fit_sites(sites, classes, noise_sd, site_effects=True)
    pooled, _ = fit_sites(sites, classes, noise_sd, site_effects=False)
    rows = sites["town"].values
    older = rows | {"age": rows["age"] + 1}

    def age_effect(model):
        change = model.predictor.outputs(older) - model.predictor.outputs(rows)
        return abs(change[:, 0].mean())

    assert age_effect(with_effects) < 0.4 * age_effect(pooled)
    assert list_miscalibrated(with_effects, sites) == []
    assert "hill" in list_miscalibrated(pooled, sites)


@pytest.mark.parametrize("pair_rounds", [0, 17])
@pytest.mark.parametrize("noise_sd", [0.0, 1.3])
def test_a_site_that_misses_rounds_keeps_its_effect(noise_sd, pair_rounds):
    def absent(round_, kind):
        # Port misses the marginal counts, every round that releases the curvature, and the last step of each fit.
        if round_ in (3, 4, 7, 11, 18, 35):
            return ["port"]
        return []

    model, _ = fit_sites(unequal_sites(), noise_sd=noise_sd, pair_rounds=pair_rounds, absent=absent)
    effects = model.predictor.site_effects
    true_gap = LEVELS["port"] - LEVELS["hill"]
    assert effects["port"] - effects["hill"] == pytest.approx(true_gap, abs=0.6)
    assert list_miscalibrated(model, unequal_sites()) == []


def test_absent_site_gets_the_average_and_a_warning():
    sites = unequal_sites()
    model, _ = fit_sites(sites, pair_rounds=17, absent=lambda *_: ["town"])
    town = model.at_site("port").at_site("town")  # port's effect must not carry over
    rows = sites["town"].values
    assert model.sites == ("hill", "port")
    assert np.array_equal(town.predictor.scores(rows), model.predictor.scores(rows))
    assert "without rows of town" in town.warnings[-1]


def test_shrinkage_spares_an_unusual_site():
    sites = {f"s{seed}": draw(200, seed) for seed in range(12)}
    model, state = fit_sites(sites, noise_sd=3.0)
    raw_effects = state["fit.average"][-len(sites) :]  # the sites' weights come last
    shrunk_effects = list(model.predictor.site_effects.values())
    # The sites are alike, so their effects shrink well below the raw estimates.
    assert np.std(shrunk_effects) < 0.4 * np.std(raw_effects)
    # Until a site is chosen, the model says that it predicts for the average site. For similar sites, that is a note.
    assert [notice.severity for notice in model.notices] == ["note"]
    assert model.at_site("s0").notices == ()
    model, _ = fit_sites(sites | {"s0": draw(200, 0, level=2.0)})
    assert model.predictor.site_effects["s0"] > 1.2


def test_tiny_sites_without_events_do_not_run_away():
    sizes = [3000, 1500, *np.geomspace(200, 7, 18).astype(int)]
    levels = [-30 if number % 3 == 2 else -3 for number in range(len(sizes))]
    sites = {f"s{seed}": draw(size, seed, level=levels[seed]) for seed, size in enumerate(sizes)}
    model, _ = fit_sites(sites)
    assert max(effect[0] for effect in model.predictor.site_effects.values()) < 1
    predicted = sum(model.at_site(site).predictor.outputs(rows.values)[:, 1].sum() for site, rows in sites.items())
    assert predicted == pytest.approx(sum(rows.values["y"].sum() for rows in sites.values()), rel=0.15)


def test_evaluation_uses_site_effects_without_a_warning():
    sites = unequal_sites()
    model, _ = fit_sites(sites, noise_sd=0.0)
    site_scores = []
    for site, rows in sites.items():
        predictor = model.at_site(site).predictor
        site_scores.append(predictor.scores(rows.values)[:, 0])
    scores = np.concatenate(site_scores)
    events = np.concatenate([rows.values["y"] == 1 for rows in sites.values()])
    assert model.evaluation.metrics["auc"].value == pytest.approx(auc(scores, events), abs=0.01)
    # The only warning is that no site has been chosen for predictions. It is not part of the study's results.
    assert [notice.code for notice in model.notices] == ["mean-intercept"]
    assert model.at_site("hill").warnings == ()
    assert model.results["notices"] == []


@pytest.mark.parametrize("rate", [0.002, 0.05, 0.5])
def test_true_risks_are_not_called_miscalibrated(rate):
    table = table_of(INPUTS)
    rows = draw(200, 0)
    generator = np.random.default_rng(1)
    true_probabilities = np.tile([1 - rate, rate], (200, 1))
    for _ in range(1000):
        rows.values["y"][:] = generator.random(200) < rate
        assert find_miscalibration(table, [(true_probabilities, rows)]) is None


@pytest.mark.parametrize(("factor", "is_found"), [(0.55, True), (0.9, False)])
def test_a_skewed_amount_is_judged_by_its_ratio(factor, is_found):
    """Both errors are small beside the target's spread. Only 0.55 is off by more than the tolerated factor of 1.4."""
    rows = draw(5000, 0, classes=0)
    rows.values["y"][:] = np.exp(1.7 * rows.values["dose"])
    outputs = np.full((5000, 1), factor * rows.values["y"].mean())
    assert bool(find_miscalibration(table_of(INPUTS, classes=0), [(outputs, rows)])) == is_found


@pytest.mark.parametrize("unlisted_rows", [0, 400])
def test_unlisted_categories_need_rows_for_an_effect(unlisted_rows):
    rows = draw(1000, 0)
    rows.values["ward"][:unlisted_rows] = 3  # the code after the three listed wards
    model, _ = fit_sites({"a": rows, "b": draw(1000, 1)})
    (ward,) = (effect for effect in model.results["effects"] if effect["column"] == "ward")
    if unlisted_rows:
        assert ward["otherwise"] is not None
    else:
        assert ward["otherwise"] is None
