"""Averages over sites, and phrases, for comparing a local run's model with its baselines.

The table of models (`model_comparison.py`) and the report's other tables (`baseline_exhibits.py`) use them.
"""

from collections.abc import Sequence
from statistics import fmean

from fedbucket.learners.results.comparison import MODEL_ORDER, ClientResult, metric_order
from fedbucket.reports.content.facts import RunFacts
from fedbucket.wording import capitalize_first

BASELINE_TRAINING = (
    "Local-only models are trained on one site's data, and the pooled model on all data, both without noise "
    "and until they stop improving or reach a training limit."
)


def average_sites(run: RunFacts, name: str) -> dict[str, float]:
    """Return each model's mean of the metric `name` over the sites, weighted by their rows."""
    clients = [client for client in run.by_client if name in client.results]
    values_by_site = [client.results[name].values for client in clients]
    weights = [max(client.rows, 1) for client in clients]  # `rows` is 0 if the run's summary lacks the count
    means = {}
    for model in MODEL_ORDER:
        if all(model in values for values in values_by_site):
            means[model] = fmean([values[model] for values in values_by_site], weights)
    return means


def list_site_metrics(run: RunFacts) -> list[str]:
    """Return the names of the metrics that were measured at any site, with the report's main metric first."""
    return metric_order({name for client in run.by_client for name in client.results}, run.leading_metric)


def has_boosting(run: RunFacts) -> bool:
    """Return whether the sites also fitted boosted trees as baselines, as they do in a study of tabular data."""
    # `best_alone_model` names the better of two local-only models, so it is set only if trees were fitted too.
    return any(client.best_alone_model for client in run.by_client)


def describe_test_set(run: RunFacts) -> str:
    if run.test_examples:
        return f"{run.test_examples:,} test rows"
    return "the test rows"


def describe_site_rows(run: RunFacts, clients: Sequence[ClientResult], whose: str = "their") -> str:
    """Return the rows on which these sites' models were scored, such as "their own held-out rows".

    A site without held-out rows is scored on the test set.
    """
    own_rows = f"{whose} own held-out rows"
    if all(client.uses_own_rows for client in clients):
        return own_rows
    if any(client.uses_own_rows for client in clients):
        return f"{own_rows} or else {describe_test_set(run)}"
    return describe_test_set(run)


def describe_split(run: RunFacts) -> str | None:
    """Return a sentence on how the data was divided among the sites; None if the run does not say."""
    if run.data_split:
        return f"{capitalize_first(run.data_split).removesuffix('.')}."
    return None
