"""Whether a site gains from joining a study: `python -m benchmarks.tables.joining [FOLDER …] --json OUT`.

A folder holds one `site-NAME.csv` per client and a `test.csv`, with the target in the last column. A site is scored on
its `test-NAME.csv` if that file exists. Without folders, scikit-learn's bundled tables are used. The reported scores
are means over sites and runs.

The federated models have the settings of `fedbucket new --from`. Their rounds run in memory, with as much Gaussian
noise as in a real study. They train on four fifths of the rows. The local-only and pooled baselines
(`benchmarks.tables.rival`) train on all rows, as does the personalised model that `client personalize` would save.
"""

from collections.abc import Iterable
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import click
import numpy as np
from sklearn.metrics import d2_tweedie_score

from benchmarks.printing import publish
from benchmarks.tables.drafting import write_default_study
from benchmarks.tables.quality import read_last_column, write_shipped_tables
from benchmarks.tables.rival import predict_rival
from fedbucket.client.holdout_key import public_holdout_key
from fedbucket.comparisons.baselines.own_models import fit_own_models
from fedbucket.comparisons.personalization.stacking import personalize_additive
from fedbucket.learners.evaluation.table_metrics import measure
from fedbucket.protocol.settings import FederationSettings, Table, read_federation
from fedbucket.table_models.additive.model import AdditiveModel
from fedbucket.table_models.proposals.request import Scope
from fedbucket.table_models.sums.learner import State, Total
from fedbucket.table_models.sums.plans import learner_of
from fedbucket.tables.rows.columns import Columns, Split, join_columns, read_split
from fedbucket.tables.rows.encoding import Floats

_TWEEDIE_POWER = 1.5
_SMALLEST_PREDICTION = 0.01  # as a share of the mean target; the deviance needs positive predictions


def simulate(settings: FederationSettings, splits: dict[str, Split], seed: int) -> list[AdditiveModel]:
    """Return the study's model for each site."""
    table = learner_of(settings).study.table
    final_state = run_rounds(settings, splits, seed)
    model = AdditiveModel.from_state(table, final_state)
    return [model.at_site(site) for site in splits]


def run_rounds(settings: FederationSettings, splits: dict[str, Split], seed: int) -> State:
    """Run all rounds in memory, with noise drawn from `seed`, and return the tensors of the final model."""
    learner = learner_of(settings)
    generator = np.random.default_rng(seed)
    state = learner.initial_state()
    for round_, planned in enumerate(learner.plan):
        noise_sd = learner.study.noise_at(planned.share)
        noisy_total = generator.normal(0, noise_sd, planned.size)  # start with the noise, and add each site's sum
        for site, split in splits.items():
            noisy_total += learner.for_site(site).row_sum(round_, state, split)
        state = learner.advance(round_, state, Total(noisy_total, noise_sd))
    return state


def explain_deviance(outputs: Floats, amounts: Floats) -> float:
    """Return the share of the Tweedie deviance that the predictions explain. `amounts` are the non-negative targets."""
    predictions = np.maximum(outputs[:, 0], _SMALLEST_PREDICTION * amounts.mean())
    return float(d2_tweedie_score(amounts, predictions, power=_TWEEDIE_POWER))


def read_sites(folder: Path, epsilon: float) -> tuple[FederationSettings, dict[str, Split], list[Columns]]:
    """Return the default study's settings, each site's training and held-out rows, and each site's test rows."""
    files = sorted(folder.glob("site-*.csv"))
    target = read_last_column(folder / "test.csv")
    with TemporaryDirectory() as scratch:
        # `person=""` turns off the detection of a person column, so that ε protects one row.
        proposal = write_default_study(Path(scratch, "study"), files, Scope(target, person=""), epsilon)
        settings = read_federation(Path(scratch, "study/federation.toml"))

    splits = {}
    tests = []
    for site, file in zip(settings.roster, files, strict=True):
        splits[site] = read_split(file, proposal.table, holdout_key=public_holdout_key(site))
        test_file = file.with_name(file.name.replace("site-", "test-", 1))
        if not test_file.exists():
            test_file = folder / "test.csv"
        tests.append(join_columns(list(read_split(test_file, proposal.table))))
    return settings, splits, tests


def predict_models(
    settings: FederationSettings, splits: dict[str, Split], tests: list[Columns], seeds: Iterable[int]
) -> dict[str, list[list[Floats]]]:
    """Return the predictions for the test rows, by model, run and site. The federated model has a run per seed."""
    table = learner_of(settings).study.table
    sites = [join_columns(list(split)) for split in splits.values()]

    def predict(site_models: list[Any]) -> list[Floats]:
        return [model.outputs(test.values) for model, test in zip(site_models, tests, strict=True)]

    federated_runs = [simulate(settings, splits, seed) for seed in seeds]
    personalized_models = []
    local_outputs = []
    for model, rows, test in zip(federated_runs[0], sites, tests, strict=True):
        # Each row counts as one person. `is_final` fits as thoroughly as for a model that will be saved.
        local_models = fit_own_models(table, rows, persons=np.arange(len(rows)), is_final=True)
        _, personalized = personalize_additive(model, local_models)
        personalized_models.append(personalized)
        local_outputs += predict_rival(table, [rows], [test])

    return {
        "federated": [predict(site_models) for site_models in federated_runs],
        "personalized": [predict(personalized_models)],
        "alone": [local_outputs],
        "pooled": [predict_rival(table, sites, tests)],
    }


def compare(folder: Path, epsilon: float, repeats: int) -> dict[str, Any]:
    """Return each model's scores on the sites' test rows."""
    settings, splits, tests = read_sites(folder, epsilon)
    table = learner_of(settings).study.table
    outputs = predict_models(settings, splits, tests, seeds=range(repeats))
    rows = sum(len(split.training) + len(split.held_out) for split in splits.values())
    figures = {name: _summarize(table, runs, tests) for name, runs in outputs.items()}
    return {"rows": rows, "sites": len(splits), "rounds": settings.total_rounds, **figures}


def _summarize(table: Table, runs: list[list[Floats]], tests: list[Columns]) -> dict[str, Any]:
    """Return the mean quality and loss, and each site's quality and its ratio of predicted to observed mean.

    Args:
        runs: one model's predictions for the test rows, indexed by run and then by site.
    """
    quality_name = "auc" if table.classes else "r2"
    loss_name = "log_loss" if table.classes else "mae"
    if table.has_log_link:
        quality_name = "explained_deviance"
    figures = np.empty((len(runs), len(tests), 3))  # the last axis holds the quality, the loss and the ratio
    for run, site in np.ndindex(len(runs), len(tests)):
        outputs = runs[run][site]
        targets = tests[site].values[table.target]
        metrics = measure(outputs, targets)
        observed = targets
        if table.classes:
            observed = targets == len(table.classes) - 1  # the ratio refers to the last class
        if table.has_log_link:
            metrics[quality_name] = explain_deviance(outputs, targets)
        ratio = outputs[:, -1].mean() / observed.mean()
        figures[run, site] = metrics[quality_name], metrics[loss_name], ratio
    qualities, losses, ratios = figures.mean(axis=0).T
    return {
        quality_name: round(float(qualities.mean()), 4),
        loss_name: round(float(losses.mean()), 4),
        "by_site": qualities.round(4).tolist(),
        "predicted_over_observed": ratios.round(2).tolist(),
    }


@click.command()
@click.argument("folders", nargs=-1, type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option("--epsilon", default=4.0, show_default=True, type=click.FloatRange(0, min_open=True))
@click.option("--repeats", default=3, show_default=True, help="Runs per table, each with new noise.")
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the JSON there.")
def main(folders: tuple[Path, ...], epsilon: float, repeats: int, out: Path | None) -> None:
    """Measure, and print JSON."""
    with TemporaryDirectory() as scratch:
        table_folders = folders or write_shipped_tables(Path(scratch))
        tables = {folder.name: compare(folder, epsilon, repeats) for folder in table_folders}
    publish({"privacy": f"ε = {epsilon:g} for one example at δ = 1e-5", "repeats": repeats, "tables": tables}, out)


if __name__ == "__main__":
    main()
