"""A learned range has the size of the data, or is reported as hidden. Scoring summarises what is as in training."""

import re

import numpy as np
import pandas as pd
import pytest

import fedbucket
from fedbucket.learners.prediction.hidden_ranges import is_hidden
from fedbucket.table_models.sums.learner import StudyParameters, Total
from fedbucket.table_models.sums.ranges import RangeFinder
from tests.support.data.tables import NUMERIC, columns_of, table_of
from tests.support.learners.table_studies import cli

pytestmark = pytest.mark.lengthy
ROWS = 3000


def learn_ends(values, seed, range_method):
    table = table_of({"x": NUMERIC}, 2, method=2, range_method=range_method)
    study = StudyParameters(table, rounds=15, rows=ROWS, noise_sd=25.0)
    finder = RangeFinder(study, table.features, share=1.0)
    rows = columns_of(x=values, y=np.zeros(ROWS, int))
    random = np.random.default_rng(seed)
    state = finder.initial_state()
    for share in finder.shares:
        noise_sd = study.noise_at(share)
        total = finder.sum_rows(state, rows) + random.normal(0, noise_sd, finder.size)
        state |= finder.step(state, Total(total, noise_sd))
    return finder.distributions(state)["x"].edges[[0, -1]]


def list_sizes(filler, present, scale=1.0, range_method=2):
    """Return the far end of each range that 30 studies find, for values of about 1000 × `scale`."""
    values = np.full(ROWS, filler)
    values[:present] = scale * np.random.default_rng(0).lognormal(7, 1, present)
    ranges = [learn_ends(values, seed, range_method) for seed in range(30)]
    return [np.abs(ends / scale).max() for ends in ranges if not is_hidden(*ends)]


@pytest.mark.parametrize("filler", [0.0, np.nan])
@pytest.mark.parametrize(("present", "scale"), [(300, 1.0), (400, -1.0), (600, 1e9), (600, 1e-8)])
def test_a_sparse_column_is_located(filler, present, scale):
    sizes = list_sizes(filler, present, scale)
    assert len(sizes) >= 28
    assert min(sizes) > 500
    assert max(sizes) < 1e6


def test_noise_is_not_taken_for_a_range():
    assert max(list_sizes(np.nan, 20), default=0) < 1e7
    assert max(list_sizes(np.nan, 20, range_method=1)) > 1e10  # without the search


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("ranges")
    random = np.random.default_rng(0)
    frame = pd.DataFrame({f"balance_{index}": random.lognormal(10, 0.7, ROWS).round() for index in range(5)})
    frame["arrears"] = np.where(frame.index % 5, 0, random.lognormal(7, 1, ROWS).round())
    frame["fees"] = np.where(frame.index % 600, 0, frame.index + 10)
    frame["months"] = np.where(frame.index % 3, random.integers(1, 80, ROWS), np.nan)
    frame["rate"] = np.log(frame.balance_0) + random.normal(size=ROWS)
    frame.to_csv(folder / "loans.csv", index=False)
    cli("new", folder / "study", "--sites", 3, "--target", "rate", "--no-pairs", "--from", folder / "loans.csv")
    cli("run", folder / "study/federation.toml", "--simulate", "--no-baselines", "--out", folder / "run")
    return folder


def test_a_hidden_range_is_named_and_not_drawn(folder):
    model = fedbucket.load(folder / "run/model.safetensors")
    assert model.table.range_method == 2
    assert 1000 <= model.ranges["arrears"][1] <= 1e5
    assert "hides the range of 'fees'." in " ".join(model.warnings)
    assert "above 0" in (folder / "run/report.html").read_text()


def test_statistics_show_no_bins_of_a_hidden_range(folder):
    cli("statistics", folder / "study/federation.toml", "--out", folder / "statistics")
    (report,) = (folder / "statistics").rglob("*.html")
    assert report.read_text().count("no bins are shown") == 1


@pytest.mark.parametrize(
    ("column", "factor", "every"),
    [("months", 1, 1), ("balance_1", 100, 3), ("balance_1", 100, 50), ("months", np.nan, 2)],
)
def test_predict_warns_only_of_a_change(folder, tmp_path, column, factor, every):
    frame = pd.read_csv(folder / "loans.csv")
    frame.loc[::every, column] *= factor
    frame.to_csv(tmp_path / "new.csv", index=False)
    printed = cli("predict", folder / "run", tmp_path / "new.csv").stderr
    assert re.findall(r"warning: '(\w+)'", printed) == ([] if factor == 1 else [column])
    assert printed.count("No more than expected after training") == 1
    assert printed.count("δ = ") == 1
