"""Read a statistics study's result from its final global model, as the JSON content for summary.json and the report.

The *baseline table* describes the study's population, like the "Table 1" of a paper.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from fedbucket.learners.results.flow_results import read_absences
from fedbucket.learners.results.intervals import Estimate, estimate_from_sd
from fedbucket.protocol import keys
from fedbucket.protocol.model_file import SUM_DIGEST
from fedbucket.protocol.outsiders import list_counted
from fedbucket.protocol.privacy.statement import privacy_statement
from fedbucket.protocol.public import starting_clients
from fedbucket.protocol.settings import Table
from fedbucket.protocol.settings.tables.cohort import describe_criteria
from fedbucket.protocol.stores import ANY_SIZE, Store
from fedbucket.protocol.sums import State
from fedbucket.protocol.weights import layout
from fedbucket.table_models.statistics.baseline import baseline_table
from fedbucket.table_models.statistics.counts import describe_counts
from fedbucket.table_models.statistics.estimates import Counting, Histogram, read_histograms
from fedbucket.table_models.statistics.lost_ends import LOST_ENDS, find_lost_ends
from fedbucket.table_models.statistics.other_units import TWO_SIZES, find_other_units
from fedbucket.table_models.statistics.state import StatisticsState
from fedbucket.table_models.sums.kind import SumKind


def read_statistics(store: Store, kind: SumKind, round_: int, table: Table | None = None) -> dict[str, Any] | None:
    """Return the content of the statistics page from global model `round_`.

    Returns None if `round_` is not the final model, or if the last round was void.

    Args:
        table: the schema with its columns in display order. The default has them sorted, as in the published settings.
    """
    settings = kind.settings
    table = table or kind.table
    if round_ != settings.total_rounds:
        return None
    model = store.read(str(keys.Model(settings.name, round_)), limit=ANY_SIZE)
    if SUM_DIGEST not in layout.layout_of(model).metadata:  # a void round has no sum, and so records no digest
        return None

    state = layout.load(model)
    count_noise_sd = StatisticsState(state).noise_sd
    statistics_study = Counting(settings, table, settings.guarantee, error=count_noise_sd)
    sites = kind.read_site_states(store, round_, state)  # empty without per-site results
    statistics_study = replace(statistics_study, withheld=_find_wrong_columns(statistics_study, state, sites))
    baseline = baseline_table(statistics_study, state)
    absences = read_absences(store, settings, kind.plan, round_)
    counted = list_counted(store, settings, round_)
    if absences is None:  # the records of who missed a round are gone, or cannot be read
        clients = starting_clients(store, settings)
    else:
        # Keep the clients that missed no round that determines the result. Such rounds are recorded as "fitting",
        # even in a study that fits no model.
        clients = [client for client in counted if "fitting" not in absences.missed.get(client, {})]

    baseline_by_site = None
    site_sizes: dict[str, Estimate | None] = {}
    if kind.table.per_site:
        baseline_by_site, site_sizes = _read_sites(statistics_study, state, sites)
    total = _read_size(baseline, group="all")
    # The row flow reports how many rows were used, and how many were left out for each reason.
    row_flow = kind.describe_rows(store, round_, state, known_counts={"used": total}, used=site_sizes)
    results = {
        "federation": settings.name,
        "clients": clients,
        "may_lack_clients": absences is None,
        "not_counted": [client for client in counted if client not in clients],
        "statement": str(privacy_statement(settings)),
        "error": statistics_study.error,
        "inclusion_criteria": describe_criteria(table.include) or None,
        "baseline": baseline,
        "columns": {
            name: _describe_column(table, name, histogram)
            for name, histogram in read_histograms(statistics_study, state).items()
        },
        **row_flow,
    }
    if baseline_by_site:
        overall = None if None in site_sizes.values() else total
        results |= describe_counts(site_sizes, overall, baseline["unit"], kind.table.outcome)
        results["tables"] += row_flow["tables"]  # add back the tables that the merge above has replaced
        results["baseline_by_site"] = baseline_by_site
    return results


def _find_wrong_columns(study: Counting, state: State, sites: Mapping[str, State | None]) -> dict[str, str]:
    """Return the reason for each column whose summary the released figures show to be wrong."""
    site_states = list(filter(None, sites.values()))
    reasons = dict.fromkeys(find_lost_ends(study.learner, state, site_states), LOST_ENDS)
    is_consortium = study.settings.study is not None
    if is_consortium:  # a local run has compared the files themselves
        reasons |= dict.fromkeys(find_other_units(study.learner, state, site_states), TWO_SIZES)
    return reasons


def _read_sites(
    statistics_study: Counting, state: State, sites: Mapping[str, State | None]
) -> tuple[dict[str, Any], dict[str, Estimate | None]]:
    """Return the baseline table by site, and each site's size."""
    answered = {site: site_state for site, site_state in sites.items() if site_state is not None}
    baseline = baseline_table(statistics_study, state, answered)
    site_sizes: dict[str, Estimate | None] = dict.fromkeys(sites)
    for site in answered:
        site_sizes[site] = _read_size(baseline, site)
    return baseline, site_sizes


def _read_size(baseline: dict[str, Any], group: str) -> Estimate:
    count_line = baseline["lines"][0]  # the first line has the size of each group
    group_index = baseline["groups"].index(group)
    size = count_line["cells"][group_index]
    return estimate_from_sd(size["value"], size["noise"]).within(minimum=0)


def _describe_column(table: Table, name: str, histogram: Histogram) -> dict[str, Any]:
    return {
        "kind": table.columns[name].kind,
        "counts": histogram.counts,
        "count_intervals": histogram.count_intervals,
        "quantiles": histogram.quantiles,
        "quantile_intervals": histogram.quantile_intervals,
        "withheld_quantiles": histogram.withheld,
    }
