"""List the warnings of a default study on real sites, so that false ones can be counted.

    python -m benchmarks.tables.site_warnings FOLDER … --json OUT

The folders are those of `benchmarks.tables.joining`, and the rounds run in memory. The output also has the stated score
of the site effects alone, and the exact scores on all rows against which a warning about the model can be judged.
"""

from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import click
import numpy as np

from benchmarks.printing import publish
from benchmarks.tables.drafting import prepare_answered
from benchmarks.tables.joining import read_sites, run_rounds
from benchmarks.tables.quality import read_last_column
from fedbucket.comparisons.site_calibration import find_miscalibration, warn_of_miscalibration
from fedbucket.learners.evaluation.table_metrics import measure
from fedbucket.protocol.notices import list_warning_texts
from fedbucket.table_models.additive.evaluation import list_notices, read_evaluation
from fedbucket.table_models.additive.model import AdditiveModel
from fedbucket.table_models.additive.site_only import compare_with_site_effects, score_site_effects
from fedbucket.table_models.proposals.prediction import PredictionRequest
from fedbucket.table_models.proposals.request import Scope
from fedbucket.table_models.sums.plans import learner_of
from fedbucket.tables.checks.fitness import assess
from fedbucket.tables.rows.columns import Columns, join_columns


def list_file_warnings(folder: Path) -> dict[str, list[str]]:
    """Return the warnings of `new`, and the findings of each site's check."""
    files = sorted(folder.glob("site-*.csv"))
    scope = Scope(read_last_column(folder / "test.csv"))
    with TemporaryDirectory() as scratch:
        prepared = prepare_answered(Path(scratch, "study"), files, PredictionRequest(), scope)
    findings = []
    for file in files:
        fitness = assess(file, learner_of(prepared.settings).study.table, is_private=True)
        findings += [f"{file.stem}: {text}" for text in [*fitness.problems, *fitness.notes]]
    return {"new": list_warning_texts(prepared.notices), "check": findings}


def score_effects_exactly(model: AdditiveModel, sites: dict[str, Columns]) -> float:
    """Return the AUC or r² of predicting each row from its site's effect alone. An AUC needs two classes."""
    targets = join_columns(list(sites.values())).values[model.table.target]
    effects = np.concatenate([np.full(len(rows), model.site_effects[site][0]) for site, rows in sites.items()])
    if model.table.classes:
        risks = 1 / (1 + np.exp(-effects))
        return measure(np.column_stack([1 - risks, risks]), targets)["auc"]
    if model.table.has_log_link:
        predictions = targets.mean() * np.exp(effects) / np.exp(effects).mean()
    else:
        predictions = targets.mean() + effects - effects.mean()
    return measure(predictions[:, None], targets)["r2"]


def list_model_warnings(folder: Path) -> dict[str, Any]:
    """Return the warnings about one private fit, and its exact scores."""
    settings, splits, tests = read_sites(folder, epsilon=4.0)
    table = learner_of(settings).study.table
    state = run_rounds(settings, splits, seed=0)
    model = AdditiveModel.from_state(table, state)
    sites = {site: join_columns(list(split)) for site, split in splits.items()}
    outputs = {site: model.at_site(site).outputs(rows.values) for site, rows in sites.items()}
    gaps = {site: find_miscalibration(table, [(outputs[site], rows)]) for site, rows in sites.items()}
    _, site_notices = compare_with_site_effects(model, state, read_evaluation(table, state))
    notices = [*list_notices(table, state), *site_notices, *warn_of_miscalibration(gaps, "", with_figures=True)]
    targets = join_columns(list(sites.values())).values[table.target]
    exact_site_score = score_effects_exactly(model, dict(zip(sites, tests, strict=True)))
    return {
        "model": list_warning_texts(notices),
        "exact": measure(np.concatenate(list(outputs.values())), targets),
        "site effects": {"stated": score_site_effects(model, state), "on test rows": exact_site_score},
    }


@click.command()
@click.argument("folders", nargs=-1, required=True, type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the JSON there.")
def main(folders: tuple[Path, ...], out: Path | None) -> None:
    """Measure, and print JSON."""
    publish({folder.name: list_file_warnings(folder) | list_model_warnings(folder) for folder in folders}, out)


if __name__ == "__main__":
    main()
