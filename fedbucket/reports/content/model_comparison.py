"""Choose the rows and the metric on which a local run compares its models, and return the table with its verdict.

Models are scored on a common test set, on each site's *own* held-out rows, or on both. A site without held-out rows is
scored on the test set. The argument `name` is the metric that judges the models.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace

from fedbucket.learners.results.comparison import BEST_ALONE, LOCAL_MODELS, ClientResult
from fedbucket.learners.results.gains import PERSONALIZED_NOTE, gain_over_local, gains_of, worst_first
from fedbucket.learners.results.model_table import ScoredRows, tabulate_models
from fedbucket.learners.results.scores import Gain, find_label
from fedbucket.learners.results.study import Answer, ModelComparison
from fedbucket.learners.results.verdict import average_gains, is_significant, judge_gain, judge_sites
from fedbucket.reports.content.facts import RunFacts
from fedbucket.reports.content.site_comparison import (
    BASELINE_TRAINING,
    average_sites,
    list_site_metrics,
)
from fedbucket.wording import label, metric, shorten_name

_MAX_LISTED_SITES = 5
_FEW_ROWS = 100
_SITE_LABEL_WIDTH = 36  # for a site's name and a remark, so that the table fits 100 columns
_ON_TEST_SET = "On the common test rows"
_BOOSTING_NOTE = (
    "The better local model is a site's additive model or its boosted trees, whichever wins a cross-validation."
)
_MEANS_NOTE = "A figure for several sites is their mean, weighted by the rows scored."


def compare_models(run: RunFacts, *, is_rehearsal: bool, with_other_metrics: bool = False) -> ModelComparison | None:
    """Return the table of models and its verdict; None if no model was scored.

    Args:
        is_rehearsal: whether the run is from `simulate`. If its sites have their own rows, the test set is their union.
        with_other_metrics: also list the test set's other metrics, for an output that comes without a report.
    """
    name = _choose_metric(run)
    if name is None:
        return None
    row_sets = []
    if name in run.results:
        rows = _describe_test_rows(run, is_rehearsal)
        row_sets.append(_score_test_set(run, name, rows, with_other_metrics))
    if _list_own_sites(run, name):
        row_sets.append(_score_own_rows(run, name))

    models = {model for scored in row_sets for model in scored.values}
    has_local_models = bool(models.intersection(LOCAL_MODELS) or gains_of(run.by_client, name))
    constant = None if has_local_models else run.constant
    # The indented lines of other metrics come last, so that every line of the table's own metric is near its heading.
    lines = sorted(row_sets, key=lambda scored: bool(scored.other_metrics))
    table = tabulate_models(name, lines, constant=constant, is_outside_epsilon=run.private)
    table = replace(table, notes=tuple(_list_notes(run, models)))
    if not has_local_models:
        return ModelComparison(table, verdict=(_state_score(name, row_sets[0]),))

    verdict = _judge_models(run, name, is_rehearsal)
    if any(scored.other_metrics for scored in row_sets):
        first = verdict[0]
        verdict[0] = first._replace(before=f"By {label(name)}, {first.before[0].lower()}{first.before[1:]}")
    if _leads_with_test_set(run, name, is_rehearsal):
        return ModelComparison(table, tuple(verdict), _describe_figures(name, row_sets[0]))
    lead = 0 if is_rehearsal else len(row_sets) - 1  # a rehearsal has no sentence on the union of the sites' rows
    return ModelComparison(table, tuple(verdict), _describe_figures(name, row_sets[-1]), lead=lead)


def _choose_metric(run: RunFacts) -> str | None:
    """Return the first metric that was measured on every set of rows, or else the first of the sites' own rows."""
    own_sites = tuple(client for client in run.by_client if client.uses_own_rows)
    own_metrics = list_site_metrics(replace(run, by_client=own_sites))
    common_metrics = [name for name in own_metrics if name in run.results]
    return next(iter(common_metrics or own_metrics or run.results), None)


def _list_own_sites(run: RunFacts, name: str) -> tuple[ClientResult, ...]:
    """Return the sites that measured the metric on their own rows. An AUC is undefined on rows of one class."""
    return tuple(client for client in run.by_client if client.uses_own_rows and name in client.results)


def _list_site_names(run: RunFacts) -> list[str]:
    scored_sites = [client.client for client in run.by_client]
    return list(dict.fromkeys([*run.clients, *scored_sites]))


def _describe_test_rows(run: RunFacts, is_rehearsal: bool) -> str:
    number = f"{run.test_examples:,}" if run.test_examples else "the"
    if is_rehearsal and any(client.uses_own_rows for client in run.by_client):
        return f"all {number} held-out rows together"
    return f"{number} common test rows"


def _score_test_set(run: RunFacts, name: str, rows: str, with_other_metrics: bool) -> ScoredRows:
    values = dict(run.results[name].values)
    is_test_set_only = not any(client.uses_own_rows for client in run.by_client)
    if is_test_set_only and name in list_site_metrics(run):  # only the sites' entries have the personalised models
        values = average_sites(run, name) | values
    other_metrics = []
    if with_other_metrics:
        other_metrics = [result for other, result in run.results.items() if other != name and find_label(other) is None]
    return ScoredRows(rows, values, other_metrics)


def _score_own_rows(run: RunFacts, name: str) -> ScoredRows:
    sites = _list_own_sites(run, name)
    total = len(_list_site_names(run))
    rows = "each site's own held-out rows"
    if len(sites) < total:
        rows = f"{len(sites)} of {total} sites' own held-out rows"
    parts = [] if name in run.results else _score_single_sites(sites, name)
    return ScoredRows(rows, average_sites(replace(run, by_client=sites), name), parts=parts)


def _score_single_sites(sites: Sequence[ClientResult], name: str) -> list[ScoredRows]:
    """Return a line for each site, smallest gain first; of many sites, only those with the extreme gains."""
    gains = gains_of(sites, name)
    if len(gains) < 2:
        return []
    ranked = worst_first(sites, name)
    lines = [ScoredRows(f"at {shorten_name(site.client)}", site.results[name].values) for site in ranked]
    if len(lines) <= _MAX_LISTED_SITES:
        return lines
    largest = ranked[len(gains) - 1]  # sites without a gain are ranked after it
    return [_score_extreme_site(ranked[0], name, "smallest gain"), _score_extreme_site(largest, name, "largest gain")]


def _score_extreme_site(site: ClientResult, name: str, remark: str) -> ScoredRows:
    """Return a site's line, with its number of rows if that is small, as it often is for an extreme gain."""
    if 0 < site.rows < _FEW_ROWS:
        remark += f", {site.rows} rows"
    site_name = shorten_name(site.client, _SITE_LABEL_WIDTH - len(remark))
    return ScoredRows(f"at {site_name} ({remark})", site.results[name].values)


def _state_score(name: str, scored: ScoredRows) -> Answer:
    """Return the sentence of a run without local-only models."""
    score = f"{label(name)} was {metric(name, scored.values['federated'])}"
    return Answer(f"On {scored.rows}, the federated model's ", score, "; its gain over a local one was not tested.")


def _describe_figures(name: str, scored: ScoredRows) -> str:
    clause = f"the federated model's {label(name)} was {metric(name, scored.values['federated'])}"
    local = scored.values.get(BEST_ALONE, scored.values.get("alone"))
    if local is None:  # a site's local-only model has failed
        return clause
    return f"{clause}, against {metric(name, local)} for local ones"


def _leads_with_test_set(run: RunFacts, name: str, is_rehearsal: bool) -> bool:
    """Return whether the test set is larger than the sites' own rows. The choice ignores which is more favourable."""
    own_rows = sum(client.rows for client in _list_own_sites(run, name))
    return not is_rehearsal and (run.test_examples or 0) > own_rows


def _judge_models(run: RunFacts, name: str, is_rehearsal: bool) -> list[Answer]:
    """Return the sentence on the test set, and then those on the sites' own rows."""
    own_sites = _list_own_sites(run, name)
    if not own_sites:
        test_sites = [client for client in run.by_client if not client.uses_own_rows]
        gains = _list_gains(run, test_sites, name)
        if any(gains.values()):
            return [judge_sites(_ON_TEST_SET, gains)]
        return [_judge_test_set(run, name)]
    on_test_set = [_judge_test_set(run, name)] if name in run.results and not is_rehearsal else []
    return [*on_test_set, *_judge_own_rows(run, name, is_rehearsal)]


def _judge_own_rows(run: RunFacts, name: str, is_rehearsal: bool) -> list[Answer]:
    """Return the sentence on the federated model, and any on the personalised ones."""
    own_sites = _list_own_sites(run, name)
    gains = _list_gains(run, own_sites, name)
    opening = "On their own rows" if len(gains) > 1 else "On the site's own rows"
    rows = {client.client: client.rows for client in own_sites}
    mean_gain = average_gains(gains, rows)
    on_own_rows = judge_sites(opening, gains, mean=mean_gain)

    personalized: dict[str, Gain | None] = dict.fromkeys(gains)
    personalized |= {client.client: client.personalized_gains.get(name) for client in own_sites}
    personalized_mean = average_gains(personalized, rows)
    # A second "too few to tell" adds nothing, except in `simulate`, where no report says that these models lack DP.
    has_difference = any(map(is_significant, [*gains.values(), mean_gain, *personalized.values(), personalized_mean]))
    is_informative = has_difference or (is_rehearsal and run.private)
    if not any(personalized.values()) or not is_informative:
        return [on_own_rows]
    model = "a personalised model (no differential privacy)" if run.private else "a personalised model"
    return [on_own_rows, judge_sites("On those rows", personalized, model, personalized_mean)]


def _list_gains(run: RunFacts, scored_sites: Sequence[ClientResult], name: str) -> dict[str, Gain | None]:
    """Return every site's gain over its local-only model; None unless it was measured at one of `scored_sites`."""
    gains = gains_of(scored_sites, name)
    return {site: gains.get(site) for site in _list_site_names(run)}


def _judge_test_set(run: RunFacts, name: str) -> Answer:
    return judge_gain(_ON_TEST_SET, gain_over_local(run.results[name]), baseline="the average local one")


def _list_notes(run: RunFacts, models: Collection[str]) -> Iterator[str]:
    if "alone" in models:
        yield BASELINE_TRAINING
    if BEST_ALONE in models:
        yield _BOOSTING_NOTE
    if "personalized" in models:
        yield PERSONALIZED_NOTE.replace("`", "")
    if len(run.by_client) > 1:
        yield _MEANS_NOTE
