"""In the first examples of the docs, the federated model wins and loses as the docs say."""

import pytest

from benchmarks.first_examples import compare_with_sites, run_example

pytestmark = pytest.mark.lengthy


@pytest.fixture(autouse=True)
def keep_log_handlers(monkeypatch):
    monkeypatch.setattr("fedbucket.local.progress.log_above_progress_line", lambda: None)


@pytest.mark.slow
@pytest.mark.parametrize("example", ["first-screen", pytest.param("task-guide", marks=pytest.mark.slow)])
def test_the_template_wins_on_all_strains_and_not_on_a_sites_own(example):
    (summary,) = run_example(example, runs=1)
    pairs = compare_with_sites(summary)
    assert pairs["test set, best site"].federated > pairs["test set, best site"].local + 0.1
    assert pairs["mean of the sites"].federated < pairs["mean of the sites"].local


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:The model is miscalibrated")  # the noise decides whether it is underconfident
@pytest.mark.parametrize("example", ["loop-tutorial", "simulate"])
def test_the_network_beats_every_site(example):
    (summary,) = run_example(example, runs=1)
    gains = [pair.federated - pair.local for pair in compare_with_sites(summary).values()]
    assert min(gains) > 0.05


@pytest.mark.slow
def test_the_table_model_beats_the_mean_of_the_sites():
    (summary,) = run_example("table-tutorial", runs=1)
    mean = compare_with_sites(summary)["mean of the sites"]
    assert mean.federated > mean.local + 0.03
