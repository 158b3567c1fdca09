"""How often the intervals of a private validation contain the exact figure of the same rows.

    python -m benchmarks.tables.validation FOLDER[:TARGET[:TIME]] … --runs 40 --json OUT

A folder holds one `site-*.csv` per client. The target is the last column unless it is named, and with TIME it marks
the events of a survival study, whose horizon is the median time. The predictions are those of scikit-learn's boosting
on the other half of the rows. Each site adds its full noise, and the exact figures are those of scikit-learn and
statsmodels. Without noise, the intervals of 500 resampled rows are to contain the figures of the whole table.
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
from fedbucket.learners.regression.cox import concordance
from fedbucket.learners.results.intervals import Estimate, around
from fedbucket.learners.results.pooling import pool
from fedbucket.learners.sums.learner import Study
from fedbucket.learners.sums.per_site import read_sites
from fedbucket.learners.validation.kind import ValidationKind
from fedbucket.learners.validation.learner import ValidationLearner
from fedbucket.learners.validation.outcomes import Findings
from fedbucket.protocol.privacy.guarantee import gaussian_mu
from fedbucket.protocol.settings import Table, validate
from fedbucket.protocol.sums import Total
from fedbucket.tables.rows.columns import Columns, Split, join_columns

ALL = "all"


def make_table(is_class: bool, **section: Any) -> Table:
    """Return the schema that validates the column `p` against `y`, with the further columns `t` and `g`."""
    number = {"kind": "numeric"}
    pair = {"kind": "category", "levels": ["0", "1"]}
    content = {
        "version": 2,
        "method": 2,
        "task": "classification" if is_class else "regression",
        "target": "y",
        "model": "validation",
        "per_site": True,
        "validation": {"column": "p", **section},
        "columns": {"y": pair if is_class else number, "p": number, "t": number, "g": pair},
    }
    return validate(Table, content, "table")


def run_study(
    table: Table, sites: Mapping[str, Columns], epsilon: float | None, generator: np.random.Generator
) -> dict[str, Findings]:
    """Return the findings of all rows, of each site and of each group, from a study in memory."""
    own_sd = 1 / gaussian_mu(epsilon, 1e-5) if epsilon else 0.0
    study = Study(table, 1, sum(map(len, sites.values())), own_sd * math.sqrt(len(sites)), tuple(sites))
    learner = ValidationKind.build_learner(study)
    reader = ValidationLearner(study)
    state = learner.initial_state()
    for round_, planned in enumerate(learner.plan):
        noise_sd = own_sd / math.sqrt(planned.share)
        parts = {}
        for site, rows in sites.items():
            values = learner.for_site(site).row_sum(round_, state, Split(rows, rows.take(slice(0))))
            parts[site] = Total(values + noise_sd * generator.standard_normal(planned.size), noise_sd)
        total = np.sum([part.values for part in parts.values()], axis=0)
        state = learner.advance(round_, state, Total(total, noise_sd * math.sqrt(len(sites)), parts=parts))
    found = {site: reader.report(own) for site, own in read_sites(state, sites).items() if own is not None}
    groups = {f"group {level}": reader.report(state, level) for level in reader.groups[:2] if len(reader.groups) > 1}
    return {ALL: reader.report(state), **found, **groups}


def compute_risk(table: Table, rows: Columns) -> float:
    """Return the share of events or, for survival, one minus statsmodels' Kaplan-Meier estimate at the horizon."""
    assert table.validation is not None
    horizon = table.validation.horizon
    if horizon is None or not rows.values["y"].any():
        return float(rows.values["y"].mean())
    curve = SurvfuncRight(rows.values["t"], rows.values["y"])
    return float(1 - np.append(1.0, curve.surv_prob)[np.searchsorted(curve.surv_times, horizon, "right")])


def judge_calibration(table: Table, findings: Findings, rows: Columns) -> Iterator[bool | None]:
    """Yield for each group of a calibration curve whether its interval contains the risk of these rows in it."""
    predictions = rows.values["p"]
    for group in findings.calibration:
        is_below = (predictions < group.predicted_below) | (group.predicted_below == 1)
        own = rows.take((predictions >= group.predicted_from) & is_below)
        yield bool(len(own)) and _contains(group.observed, compute_risk(table, own))


def compute_exact(table: Table, rows: Columns) -> dict[str, float]:
    """Return the figures of these rows by scikit-learn and statsmodels."""
    y = rows.values["y"]
    p = rows.values["p"]
    section = table.validation
    assert section is not None
    if section.horizon is not None:
        risk = compute_risk(table, rows)
        return {"observed_risk": risk, "predicted_risk": p.mean(), "observed_over_expected": risk / p.mean()}
    if not table.classes:
        errors = {"mae": metrics.mean_absolute_error(y, p), "rmse": metrics.root_mean_squared_error(y, p)}
        return {"r2": metrics.r2_score(y, p), "mean_error": (p - y).mean(), **errors}
    exact = {"brier": np.square(p - y).mean(), "observed_over_expected": y.sum() / p.sum()}
    if 0 < y.sum() < len(y):
        exact["auc"] = metrics.roc_auc_score(y, p)
        for threshold in section.thresholds:
            exact[f"sensitivity_at_{threshold:g}"] = metrics.recall_score(y, p >= threshold)
            exact[f"specificity_at_{threshold:g}"] = metrics.recall_score(y, p >= threshold, pos_label=0)
    return exact


def judge_study(
    table: Table, sites: Mapping[str, Columns], epsilon: float, runs: int
) -> Iterator[tuple[str, bool | None]]:
    """Yield each figure's kind, and whether its interval contains the exact one; None if it is withheld."""
    sets = {ALL: join_columns(list(sites.values())), **sites}
    exact = {name: compute_exact(table, rows) for name, rows in sets.items()}
    generator = np.random.default_rng(0)
    for _ in range(runs):
        for name, findings in run_study(table, sites, epsilon, generator).items():
            level = "overall" if name == ALL else "by site"
            yield from ((f"calibration, {level}", each) for each in judge_calibration(table, findings, sets[name]))
            for figure, value in exact[name].items():
                kind = f"{figure.partition('_at_')[0]}, {level}"
                estimate = findings.figures[figure]
                yield kind, _contains(estimate, value) if isinstance(estimate, Estimate) else None


def judge_sampling(table: Table, rows: Columns, size: int, runs: int) -> Iterator[tuple[str, bool | None]]:
    """Yield the same for samples of these rows without noise, whose intervals are to contain the figures of all."""
    exact = compute_exact(table, rows)
    generator = np.random.default_rng(0)
    if table.validation is not None and table.validation.time:
        exact["concordance"] = concordance(*(rows.values[name] for name in "pty"))
    for _ in range(runs):
        sample = rows.take(generator.integers(len(rows), size=size))
        findings = run_study(table.model_copy(update={"per_site": False}), {"a": sample}, None, generator)[ALL]
        yield from (("calibration", each) for each in judge_calibration(table, findings, rows))
        for figure, value in exact.items():
            estimate = findings.figures[figure]
            yield figure.partition("_at_")[0], _contains(estimate, value) if isinstance(estimate, Estimate) else None


def cover_random_effects(sites: int, spread: float, runs: int) -> float:
    """Return how often the summary's interval contains the mean, for errors from 0.05 to 0.3 and this true sd."""
    generator = np.random.default_rng(0)
    covered = 0
    for _ in range(runs):
        errors = generator.uniform(0.05, 0.3, sites)
        pooled = pool(list(map(around, generator.normal(0, np.hypot(errors, spread)), errors)), "identity")
        covered += pooled is not None and _contains(pooled.mean, 0.0)
    return covered / runs


def read_folder(name: str) -> tuple[Table, dict[str, Columns]]:
    """Return the schema and the sites of FOLDER[:TARGET[:TIME]], with predictions."""
    folder, target, time = (*name.split(":"), "", "")[:3]
    frame = pd.concat({path.stem: pd.read_csv(path) for path in sorted(Path(folder).glob("site-*.csv"))})
    frame = frame.dropna(subset=[target := target or frame.columns[-1], *filter(None, [time])])
    is_class = frame[target].nunique() == 2
    times = frame[time].to_numpy(float) if time else np.zeros(len(frame))
    if is_class:
        y = pd.factorize(frame[target], sort=True)[0]
    else:
        y = frame[target].to_numpy(float)
    inputs = frame.drop(columns=[target, *filter(None, [time])])
    inputs = inputs.apply(lambda cells: cells if cells.dtype.kind in "fi" else pd.factorize(cells)[0])
    model = (HistGradientBoostingClassifier if is_class else HistGradientBoostingRegressor)(max_iter=40, max_depth=3)
    fitted = y * (times <= np.median(times))
    halves = KFold(2, shuffle=True, random_state=0)
    method = "predict_proba" if is_class else "predict"
    p = cross_val_predict(model, inputs.to_numpy(float), fitted, cv=halves, method=method)
    rows = Columns({"y": y, "p": p[:, 1] if is_class else p, "t": times, "g": np.zeros(len(y), int)}, np.ones(len(y)))
    names = frame.index.get_level_values(0)
    table = make_table(is_class, **({"time": "t", "horizon": float(np.median(times))} if time else {}))
    return table, {site: rows.take(names == site) for site in names.unique()}


def _contains(estimate: Estimate, value: float) -> bool:
    return bool(estimate.ends[0] - 1e-9 <= value <= estimate.ends[1] + 1e-9)


@click.command()
@click.argument("folders", nargs=-1, required=True)
@click.option("--runs", default=40)
@click.option("--json", "out", type=click.Path(path_type=Path))
def main(folders: tuple[str, ...], runs: int, out: Path | None) -> None:
    """Print the coverage of each kind of figure, that of its worst table, and the share that is given."""
    trials: dict[tuple[float, str], dict[str, list[bool | None]]] = defaultdict(lambda: defaultdict(list))
    for folder in folders:
        table, sites = read_folder(folder)
        for epsilon in (1.0, 4.0):
            for kind, covers in judge_study(table, sites, epsilon, runs):
                trials[epsilon, kind][Path(folder).name].append(covers)
        for kind, covers in judge_sampling(table, join_columns(list(sites.values())), 500, runs):
            trials[math.inf, kind][Path(folder).name].append(covers)
    lines = []
    for (epsilon, kind), by_table in sorted(trials.items()):
        given = {name: [each for each in own if each is not None] for name, own in by_table.items()}
        pooled = [each for own in given.values() for each in own]
        worst = min(((np.mean(own), name) for name, own in given.items() if len(own) >= 20), default=(1.0, ""))
        figures = {"coverage": np.mean(pooled) if pooled else None, "worst": worst[0], "worst table": worst[1]}
        lines.append(
            {"ε": f"{epsilon:g}", "figure": kind, **figures, "given": len(pooled) / sum(map(len, by_table.values()))}
        )
    for count in (2, 3, 5, 10):
        lowest = min(cover_random_effects(count, spread, 2000) for spread in (0.0, 0.2, 0.6))
        lines.append(dict.fromkeys(lines[0]) | {"figure": f"random effects, {count} sites", "coverage": lowest})
    publish(lines, out)


if __name__ == "__main__":
    main()
