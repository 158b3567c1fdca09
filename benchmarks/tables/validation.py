"""How often the intervals of a private validation contain the exact figure of the same rows.

    python -m benchmarks.tables.validation FOLDER[:TARGET[:TIME]] … --runs 40 --json OUT

A validation study measures how well existing predictions fit the sites' outcomes. A figure is one of its metrics.

A folder holds one `site-*.csv` per client. TARGET defaults to the last column. With TIME, the study is a survival
study: TARGET marks the events, and risks are predicted for the median time (the horizon). Each half of the rows is
predicted by scikit-learn's boosting, trained on the other half. Each site adds the full noise, without secure
aggregation. scikit-learn and statsmodels give the exact figures.

The intervals without noise are checked too: for a sample of 500 rows, they should contain the whole table's figures.
"""

import math
from collections import defaultdict
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import click
import numpy as np
import pandas as pd
from sklearn import metrics
from sklearn.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor
from sklearn.model_selection import KFold, cross_val_predict
from statsmodels.duration.survfunc import SurvfuncRight

from benchmarks.printing import publish
from fedbucket.learners.results.intervals import Estimate, estimate_from_sd
from fedbucket.learners.results.pooling import pool
from fedbucket.protocol.privacy.guarantee import gaussian_mu
from fedbucket.protocol.settings import Table, validate
from fedbucket.protocol.sums import Total
from fedbucket.table_models.regression.cox import concordance
from fedbucket.table_models.sums.learner import StudyParameters
from fedbucket.table_models.sums.per_site import read_sites
from fedbucket.table_models.validation.kind import ValidationKind
from fedbucket.table_models.validation.learner import ValidationLearner
from fedbucket.table_models.validation.outcomes import Findings
from fedbucket.tables.rows.columns import Columns, Split, join_columns

ALL = "all"
_MIN_INTERVALS = 20  # tables with fewer released intervals are ignored in the search for the worst coverage
_SAMPLE_ROWS = 500
_RANDOM_EFFECTS_RUNS = 2000


def make_table(is_class: bool, **section: Any) -> Table:
    """Return the schema that validates the predictions `p` against the target `y`, with a time `t` and a group `g`.

    Args:
        is_class: whether the target is binary instead of numeric.
        section: further settings for `[table.validation]`.
    """
    number = {"kind": "numeric"}
    binary = {"kind": "category", "levels": ["0", "1"]}
    content = {
        "version": 2,
        "method": 2,
        "task": "classification" if is_class else "regression",
        "target": "y",
        "model": "validation",
        "per_site": True,
        "validation": {"column": "p", **section},
        "columns": {"y": binary if is_class else number, "p": number, "t": number, "g": binary},
    }
    return validate(Table, content, "table")


def run_study(
    table: Table, sites: Mapping[str, Columns], epsilon: float | None, generator: np.random.Generator
) -> dict[str, Findings]:
    """Run a study in memory, and return its results for all rows (under the key ALL), each site and each group."""
    # A sum with sensitivity 1 that spends all of ε needs noise with the standard deviation 1/μ (Gaussian DP). Each site
    # adds that independently. A round that spends a share s of the budget has 1/s times the variance.
    site_sd = 1 / gaussian_mu(epsilon, 1e-5) if epsilon else 0.0
    total_sd = site_sd * math.sqrt(len(sites))
    row_count = sum(map(len, sites.values()))
    study = StudyParameters(table, rounds=1, rows=row_count, noise_sd=total_sd, sites=tuple(sites))
    # With per-site results, `learner` is a wrapper that keeps a state per site. `reporter` reads any one state.
    learner = ValidationKind.build_learner(study)
    reporter = ValidationLearner(study)
    state = learner.initial_state()
    for round_, planned in enumerate(learner.plan):
        noise_sd = site_sd / math.sqrt(planned.share)
        site_totals = {}
        for site, rows in sites.items():
            split = Split(training=rows, held_out=rows.take(slice(0)))  # no row is held out
            values = learner.for_site(site).row_sum(round_, state, split)
            site_totals[site] = Total(values + noise_sd * generator.standard_normal(planned.size), noise_sd)
        total = np.sum([part.values for part in site_totals.values()], axis=0)
        state = learner.advance(round_, state, Total(total, noise_sd * math.sqrt(len(sites)), parts=site_totals))

    findings = {ALL: reporter.report(state)}
    for site, site_state in read_sites(state, sites).items():
        if site_state is not None:
            findings[site] = reporter.report_part(findings[ALL], site_state)
    if len(reporter.groups) > 1:
        for level in reporter.groups[:2]:  # the two levels of `g`, without the extra group for unlisted values
            findings[f"group {level}"] = reporter.report_part(findings[ALL], state, level)
    return findings


def compute_risk(table: Table, rows: Columns) -> float:
    """Return the share of events or, for survival, one minus statsmodels' Kaplan-Meier estimate at the horizon."""
    assert table.validation is not None
    horizon = table.validation.horizon
    if horizon is None or not rows.values["y"].any():
        return float(rows.values["y"].mean())
    curve = SurvfuncRight(rows.values["t"], rows.values["y"])
    survival = np.append(1.0, curve.surv_prob)  # element k is the survival after the first k steps of the curve
    steps_before_horizon = np.searchsorted(curve.surv_times, horizon, "right")
    return float(1 - survival[steps_before_horizon])


def score_calibration(table: Table, findings: Findings, rows: Columns) -> Iterator[bool | None]:
    """For each bin of a calibration curve, yield whether its interval contains the exact risk of the bin's rows."""
    predictions = rows.values["p"]
    for risk_bin in findings.calibration:
        # The last bin includes a risk of exactly 1.
        is_below = (predictions < risk_bin.predicted_below) | (risk_bin.predicted_below == 1)
        bin_rows = rows.take((predictions >= risk_bin.predicted_from) & is_below)
        if len(bin_rows) == 0:
            yield False  # a released bin without rows counts as a miss
        else:
            yield _contains(risk_bin.observed, compute_risk(table, bin_rows))


def compute_exact(table: Table, rows: Columns) -> dict[str, float]:
    """Return the exact figures of these rows, computed with scikit-learn and statsmodels."""
    targets = rows.values["y"]
    predictions = rows.values["p"]
    section = table.validation
    assert section is not None
    if section.horizon is not None:
        risk = compute_risk(table, rows)
        return {
            "observed_risk": risk,
            "predicted_risk": predictions.mean(),
            "observed_over_expected": risk / predictions.mean(),
        }
    if not table.classes:
        errors = {
            "mae": metrics.mean_absolute_error(targets, predictions),
            "rmse": metrics.root_mean_squared_error(targets, predictions),
        }
        return {"r2": metrics.r2_score(targets, predictions), "mean_error": (predictions - targets).mean(), **errors}
    exact = {
        "brier": np.square(predictions - targets).mean(),
        "observed_over_expected": targets.sum() / predictions.sum(),
    }
    has_both_classes = 0 < targets.sum() < len(targets)
    if has_both_classes:
        exact["auc"] = metrics.roc_auc_score(targets, predictions)
        for threshold in section.thresholds:
            is_flagged = predictions >= threshold
            exact[f"sensitivity_at_{threshold:g}"] = metrics.recall_score(targets, is_flagged)
            exact[f"specificity_at_{threshold:g}"] = metrics.recall_score(targets, is_flagged, pos_label=0)
    return exact


def score_study(
    table: Table, sites: Mapping[str, Columns], epsilon: float, runs: int
) -> Iterator[tuple[str, bool | None]]:
    """Yield (kind of figure, whether its interval contains the exact value) for `runs` private studies.

    The second value is None if the figure was withheld.
    """
    row_sets = {ALL: join_columns(list(sites.values())), **sites}
    exact = {name: compute_exact(table, rows) for name, rows in row_sets.items()}
    generator = np.random.default_rng(0)
    for _ in range(runs):
        for name, findings in run_study(table, sites, epsilon, generator).items():
            scope = "overall" if name == ALL else "by site"
            for covers in score_calibration(table, findings, row_sets[name]):
                yield f"calibration, {scope}", covers
            for figure, value in exact[name].items():
                yield f"{_without_threshold(figure)}, {scope}", _judge(findings.figures[figure], value)


def score_sampling(table: Table, rows: Columns, size: int, runs: int) -> Iterator[tuple[str, bool | None]]:
    """Yield (kind of figure, whether a sample's noiseless interval contains the figure's value for all `rows`)."""
    exact = compute_exact(table, rows)
    generator = np.random.default_rng(0)
    if table.validation is not None and table.validation.time:
        exact["concordance"] = concordance(rows.values["p"], rows.values["t"], rows.values["y"])
    for _ in range(runs):
        sample = rows.take(generator.integers(len(rows), size=size))
        without_sites = table.model_copy(update={"per_site": False})
        findings = run_study(without_sites, {"a": sample}, epsilon=None, generator=generator)[ALL]
        yield from (("calibration", covers) for covers in score_calibration(table, findings, rows))
        for figure, value in exact.items():
            yield _without_threshold(figure), _judge(findings.figures[figure], value)


def cover_random_effects(sites: int, spread: float, runs: int) -> float:
    """Return how often the random-effects interval contains the true mean.

    The sites' standard errors are between 0.05 and 0.3, and their true effects have the standard deviation `spread`.
    """
    generator = np.random.default_rng(0)
    covered = 0
    for _ in range(runs):
        errors = generator.uniform(0.05, 0.3, sites)
        total_sds = np.hypot(errors, spread)  # the variances within and between sites add up
        values = generator.normal(0, total_sds)
        estimates = [estimate_from_sd(value, error) for value, error in zip(values, errors, strict=True)]
        pooled = pool(estimates, scale="identity")
        if pooled is not None and _contains(pooled.mean, 0.0):
            covered += 1
    return covered / runs


def read_folder(name: str) -> tuple[Table, dict[str, Columns]]:
    """Return the schema and the sites of FOLDER[:TARGET[:TIME]], with predictions."""
    folder, _, columns = name.partition(":")
    target, _, time = columns.partition(":")
    site_files = sorted(Path(folder).glob("site-*.csv"))
    frame = pd.concat({path.stem: pd.read_csv(path) for path in site_files})
    target = target or frame.columns[-1]
    outcome_columns = [target, time] if time else [target]
    frame = frame.dropna(subset=outcome_columns)

    is_class = frame[target].nunique() == 2
    if is_class:
        y, _ = pd.factorize(frame[target], sort=True)
    else:
        y = frame[target].to_numpy(float)
    if time:
        times = frame[time].to_numpy(float)
        horizon = float(np.median(times))
        table = make_table(is_class, time="t", horizon=horizon)
        labels = np.where(times <= horizon, y, 0)  # only events up to the horizon count
    else:
        times = np.zeros(len(frame))
        table = make_table(is_class)
        labels = y

    predictions = _predict_out_of_fold(frame.drop(columns=outcome_columns), labels, is_class)
    rows = Columns({"y": y, "p": predictions, "t": times, "g": np.zeros(len(y), int)}, weights=np.ones(len(y)))
    row_sites = frame.index.get_level_values(0)  # `pd.concat` put each file's name into the index
    return table, {site: rows.take(row_sites == site) for site in row_sites.unique()}


def _predict_out_of_fold(frame: pd.DataFrame, labels: Any, is_class: bool) -> Any:
    """Return each row's prediction by a model that was trained on the other half of the rows."""
    # Columns that hold neither floats nor integers are replaced by integer codes.
    codes = {name: pd.factorize(cells)[0] for name, cells in frame.items() if cells.dtype.kind not in "fi"}
    inputs = frame.assign(**codes).to_numpy(float)
    halves = KFold(2, shuffle=True, random_state=0)
    if not is_class:
        return cross_val_predict(HistGradientBoostingRegressor(max_iter=40, max_depth=3), inputs, labels, cv=halves)
    classifier = HistGradientBoostingClassifier(max_iter=40, max_depth=3)
    return cross_val_predict(classifier, inputs, labels, cv=halves, method="predict_proba")[:, 1]


def _without_threshold(figure: str) -> str:
    """Return "sensitivity" for "sensitivity_at_0.5"."""
    return figure.split("_at_")[0]


def _judge(figure: Estimate | str, value: float) -> bool | None:
    """Return whether a figure's interval contains a value; None if the figure is withheld."""
    if not isinstance(figure, Estimate):
        return None
    return _contains(figure, value)


def _contains(estimate: Estimate, value: float) -> bool:
    low, high = estimate.ends
    return bool(low - 1e-9 <= value <= high + 1e-9)


def _summarize(by_table: Mapping[str, list[bool | None]]) -> dict[str, Any]:
    """Return a figure's coverage over all tables and in the worst table, and the share of released intervals."""
    all_released = []
    coverages = []
    for name, verdicts in by_table.items():
        released = [covers for covers in verdicts if covers is not None]
        all_released += released
        if len(released) >= _MIN_INTERVALS:
            coverages.append((float(np.mean(released)), name))
    worst, worst_table = min(coverages, default=(None, ""))
    trial_count = sum(len(verdicts) for verdicts in by_table.values())
    return {
        "coverage": np.mean(all_released) if all_released else None,
        "worst": worst,
        "worst table": worst_table,
        "given": len(all_released) / trial_count,
    }


@click.command()
@click.argument("folders", nargs=-1, required=True)
@click.option("--runs", default=40)
@click.option("--json", "out", type=click.Path(path_type=Path))
def main(folders: tuple[str, ...], runs: int, out: Path | None) -> None:
    """For each kind of figure, print its coverage overall and in the worst table, and the share not withheld."""
    # By (ε, kind of figure) and then by table: whether each interval contained the exact value, or None if withheld.
    verdicts: dict[tuple[float, str], dict[str, list[bool | None]]] = defaultdict(lambda: defaultdict(list))
    for folder in folders:
        table, sites = read_folder(folder)
        for epsilon in (1.0, 4.0):
            for kind, covers in score_study(table, sites, epsilon, runs):
                verdicts[epsilon, kind][Path(folder).name].append(covers)
        for kind, covers in score_sampling(table, join_columns(list(sites.values())), _SAMPLE_ROWS, runs):
            verdicts[math.inf, kind][Path(folder).name].append(covers)  # ε = ∞ stands for no noise
    lines = []
    for (epsilon, kind), by_table in sorted(verdicts.items()):
        lines.append({"ε": f"{epsilon:g}", "figure": kind, **_summarize(by_table)})
    for num_sites in (2, 3, 5, 10):
        lowest = min(cover_random_effects(num_sites, spread, _RANDOM_EFFECTS_RUNS) for spread in (0.0, 0.2, 0.6))
        empty_line = dict.fromkeys(lines[0])  # the same fields as the other lines
        lines.append(empty_line | {"figure": f"random effects, {num_sites} sites", "coverage": lowest})
    publish(lines, out)


if __name__ == "__main__":
    main()
