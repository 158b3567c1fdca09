"""Statistics without noise, against pandas on the pooled rows."""

from random import Random

import numpy as np
import pandas as pd
import pytest

from fedbucket.aggregator.diagnostics.inspection import verify
from fedbucket.learners.kinds import kind_of
from fedbucket.table_models.statistics.baseline import baseline_table
from fedbucket.table_models.statistics.estimates import plan_statistics_study, read_histograms
from fedbucket.table_models.sums.learner import Total
from fedbucket.tables.rows.columns import Split
from tests.support.data.tables import NUMERIC, PATIENTS, TableFederation, columns_of, schema, table_settings

ALL_SITES = (0, 1, 2)
OVERALL = 0  # the index of the group "all" among a line's cells
ROWS = 302
DRAW = np.random.default_rng(0)
FRAME = pd.DataFrame(
    {
        "skewed": np.where(DRAW.random(ROWS) < 0.4, 0, DRAW.lognormal(3, 3, ROWS).round(2)),
        "signed": np.where(DRAW.random(ROWS) < 0.1, np.nan, DRAW.normal(0, 1e-4, ROWS)),
        "offset": 1e6 + DRAW.integers(50, size=ROWS) / 10,
        "outlier": np.append(DRAW.integers(5, size=ROWS - 1), 1e12),
        "constant": np.full(ROWS, 7.4),
        "arm": np.append(DRAW.integers(2, size=ROWS - 1), 2),  # only the last row has level 2, "single"
        "y": DRAW.integers(2, size=ROWS),
    }
)
NUMBERS = ["skewed", "signed", "offset", "outlier", "constant"]
INPUTS = dict.fromkeys(NUMBERS, NUMERIC) | {"arm": {"kind": "category", "levels": ["a", "b", "single", "empty"]}}
INPUTS["skewed"] = {"kind": "numeric", "range": [0, 10]}  # many values lie above this range, and must not be clipped
# The name of each statistic in the baseline table, and in pandas' describe().
STATISTICS = {
    "mean": "mean",
    "standard deviation": "std",
    "lower quartile": "25%",
    "median": "50%",
    "upper quartile": "75%",
}


def run(answering=lambda round_: ALL_SITES):
    """Run a study of three sites, and return it with its final state. `answering` gives each round's present sites."""
    table = schema(INPUTS, baseline={"by": "arm"})
    # `epsilon` is required, but is ignored for a federation without privacy.
    study = plan_statistics_study(table_settings(privacy={"mechanism": "none"}, table=table), epsilon=1.0)
    rows = columns_of(**{name: FRAME[name].to_numpy() for name in FRAME})
    no_rows = rows.take(slice(0))
    sites = []
    for site in ALL_SITES:
        every_third_row = rows.take(slice(site, None, 3))
        sites.append(Split(training=every_third_row, held_out=no_rows))
    state = study.learner.initial_state()
    assert len(study.learner.plan) == study.settings.total_rounds
    for round_ in range(len(study.learner.plan)):
        sums = [study.learner.row_sum(round_, state, sites[site]) for site in answering(round_)]
        total = Total(sum(sums), noise_sd=0.0) if sums else None
        state = study.learner.advance(round_, state, total)
    return study, state


def lines_of(table):
    return {(line["column"], line["statistic"]): line for line in table["lines"]}


@pytest.mark.lengthy
def test_every_figure_of_every_group_is_that_of_pandas():
    table = baseline_table(*run())
    assert table["groups"][:5] == ["all", "arm: a", "arm: b", "arm: single", "arm: empty"]
    lines = lines_of(table)
    for group, rows in enumerate([FRAME, *(FRAME[FRAME.arm == level] for level in range(4))]):
        assert lines["", "count"]["cells"][group]["value"] == pytest.approx(len(rows))
        for name in NUMBERS:
            assert lines[name, "missing"]["cells"][group]["value"] == rows[name].isna().sum()
            for statistic, key in STATISTICS.items():
                line = lines[name, statistic]
                exact = rows[name].describe()[key]
                if np.isnan(exact):
                    assert line["withheld"][group]
                else:
                    assert line["cells"][group]["value"] == pytest.approx(exact, rel=1e-7, abs=1e-12)
                    assert line["cells"][group]["noise"] == 0


@pytest.mark.lengthy
def test_histograms_count_every_row_in_adapted_bins():
    by_column = read_histograms(*run())
    for column, histogram in by_column.items():
        assert sum(histogram.counts.values()) == len(FRAME), column
    assert max(by_column["offset"].counts.values()) < len(FRAME) / 4
    assert float(by_column["offset"].quantiles["0.95"]) == FRAME.offset.quantile(0.95)


def all_sites_miss_two_rounds(round_):
    return () if round_ in (1, 2) else ALL_SITES


def only_first_site_stays(round_):
    return ALL_SITES if round_ < 3 else (0,)


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("answering", "rows"),
    [(all_sites_miss_two_rounds, FRAME), (only_first_site_stays, FRAME[::3])],
    ids=["all sites miss two rounds", "two sites leave"],
)
def test_median_is_bracketed_or_withheld_after_absences(answering, rows):
    """`rows` are the rows of the sites that answer in the last round. The first site holds every third row."""
    lines = lines_of(baseline_table(*run(answering)))
    for name in NUMBERS:
        assert lines[name, "mean"]["cells"][OVERALL]["value"] == pytest.approx(rows[name].mean())
        cell = lines[name, "median"]["cells"][OVERALL]
        if cell:  # a withheld median has no cell
            assert cell["low"] - 1e-12 <= rows[name].median() <= cell["high"] + 1e-12
    assert lines["constant", "median"]["cells"][OVERALL]


@pytest.mark.lengthy
def test_secure_aggregation_gives_an_exact_verified_table(tmp_path):
    table = schema(PATIENTS, model="statistics", method=2)
    settings = table_settings("abc", rounds=1, quorum=3, masked=True, privacy={"mechanism": "none"}, table=table)
    federation = TableFederation(tmp_path, settings, rows=200).run(Random(0))
    ages = pd.concat(map(pd.read_csv, federation.files.values())).age
    results = kind_of(settings).read_results(federation.parent_bucket, settings.total_rounds)
    lines = lines_of(results["statistics"]["baseline"])
    figures = [lines["age", statistic]["cells"][OVERALL]["value"] for statistic in STATISTICS]
    described = ages.describe()
    expected = [described[pandas_name] for pandas_name in STATISTICS.values()]
    assert figures == pytest.approx(expected)
    assert {check.verdict for check in verify(federation.parent_bucket, "study")} == {"good"}
