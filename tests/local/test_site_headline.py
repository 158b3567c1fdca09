"""A run's summary tells the inputs from the site, and warns only of what is true."""

import re

import numpy as np
import pandas as pd
import pytest
from sklearn.metrics import r2_score, roc_auc_score

import fedbucket
from fedbucket.local.simulator import Simulator

pytestmark = [pytest.mark.lengthy, pytest.mark.filterwarnings("ignore::UserWarning")]


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("fedbucket.local.run.Pool", Simulator)


def simulate(intercepts=(0, 0, 0), shifts=(0, 0, 0), slopes=(0, 0, 0), is_binary=True):
    """Return three sites' rows. Each site has an intercept, a mean of the input, and a slope."""
    generator = np.random.default_rng(0)
    site = np.repeat([0, 1, 2], 1500)
    x = generator.normal(np.take(shifts, site)).round(2)
    y = np.take(intercepts, site) + np.take(slopes, site) * x + generator.logistic(size=len(site))
    return pd.DataFrame({"site": np.take(["hill", "lake", "port"], site), "x": x, "y": y > 0 if is_binary else y})


def run(frame, baselines=False):
    return fedbucket.new(frame, site="site", target="y").run(baselines=baselines, quiet=True).result


def read_site_score(result):
    return float(re.search(r"alone gives about (\d\.\d+)", result.answer)[1])


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(("is_binary", "score"), [(True, roc_auc_score), (False, r2_score)])
def test_inputs_of_pure_noise_get_a_warning(is_binary, score):
    frame = simulate(intercepts=(-3, -1.4, 0.4), is_binary=is_binary)
    result = run(frame)
    exact = score(frame.y, frame.groupby("site").y.transform("mean"))
    assert read_site_score(result) == pytest.approx(exact, abs=0.08)
    assert "add little" in repr(result)
    within_sites = float(re.search(r"own held-out rows +(\S+)", repr(result))[1].replace("−", "-"))
    assert within_sites == pytest.approx(0.5 if is_binary else 0, abs=0.1)


def test_sites_that_differ_only_in_their_inputs_owe_nothing_to_the_site():
    result = run(simulate(shifts=(-1.5, 0, 1.5), slopes=(1, 1, 1)))
    assert read_site_score(result) < 0.57
    assert "add little" not in repr(result)


def test_effects_that_offset_the_inputs_cause_no_warning():
    result = run(simulate(intercepts=(2, 0, -2), shifts=(-2, 0, 2), slopes=(1, 1, 1)))
    assert "add little" not in repr(result)


def test_a_losing_site_learns_what_personalising_achieves():
    result = run(simulate(slopes=(1.5, 1.5, -1.5)), baselines=True)
    before, after = re.search(r"at port +(\S+) +(\S+)", repr(result)).groups()  # federated and personalised
    assert float(before) < 0.6
    assert float(after) > 0.72
    assert re.search(r"significantly worse[^.]*port", " ".join(repr(result).split()))


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("model", ["additive", "glm"])
def test_sampling_of_sites_causes_no_warning(model):
    frame = simulate(slopes=(1, 1, 1)).iloc[1000:]  # sites of unequal size
    study = fedbucket.new(frame, site="site", target="y", model=model, secure_aggregation=False)
    result = study.run(changes={"round.sample": 2, "round.quorum": 2}, baselines=False, quiet=True).result
    assert not {notice.code for notice in result.notices} & {"missing-sites", "changed-rows"}
