"""A local run's comparison with its baselines, and its metrics by round, as parts of a result."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from statistics import fmean
from typing import Any

from fedbucket.learners.results.comparison import BEST_ALONE, LOCAL_MODELS, MODEL_ORDER, Result, metric_order
from fedbucket.learners.results.exhibits import CI, Axis, Exhibit, Figure, Mark, RoundsPlot, Row, Table
from fedbucket.learners.results.gains import PERSONALIZED_NOTE, gains_of, who_loses, worst_first
from fedbucket.learners.results.lenient import mapping
from fedbucket.learners.results.rounding import NOT_GIVEN
from fedbucket.learners.results.study import Answer, StudyResult
from fedbucket.protocol.notices import Notice
from fedbucket.reports.content.facts import Run
from fedbucket.wording import SPACE, count, gained, label, metric, model_label, sentence, series

_BY_CLIENT = ("constant", "alone", "federated", "personalized", "pooled")
_BY_CLIENT_OF_TABLES = (BEST_ALONE, "federated", "personalized", "pooled_boosting")
_BASELINES_OF_TABLES = ("constant", "alone", "alone_boosting", "pooled", "pooled_boosting")
_MEANS_OF_TABLES = ("federated", "personalized", BEST_ALONE, *reversed(_BASELINES_OF_TABLES))
_BOOSTING = (
    "Local-only and pooled models are of the federated model's kind; additive ones have no interactions. "
    "Boosting is gradient-boosted trees. The better local model is a site's additive model or its boosting, "
    "chosen by cross-validation on its training rows."
)
_NEAR_CONSTANT = Notice(
    "no-better-than-constant",
    "The model is not clearly better than the constant baseline, so it has learned little or nothing.",
)
_UNDER_NOISE = "Train fewer weights, or tune {section}.learning_rate and privacy.clip_norm on public data."
_OWN_ROWS = "the sites' own held-out rows"
_OUTSIDE_EPSILON = "The figures in this table have no noise, and are outside the privacy guarantee."
_POINTS = "Differences in accuracy are in percentage points."
_NO_NOISE = (
    "Local-only models are trained on one site's data, and the pooled model on all data, both to convergence "
    "and without noise."
)


def present_comparison(run: Run, summary: Mapping[str, Any]) -> StudyResult:
    """Return what a run measured itself: on the common test set, at each site, and after each round."""
    if not run.trained and run.rounds:  # an untrained model's figures say nothing
        return StudyResult("")
    by_client = [_tabulate_clients(run, name) for name in _list_client_metrics(run)]
    exhibits: list[Exhibit] = [*_plot_rounds(run), *_list_test_tables(run), *by_client[:1]]
    folded: list[Table] = []
    answer = _answer(run)
    context = list(_count_gains(run))
    if _leads_with_own_rows(run):
        name = _list_client_metrics(run)[0]
        exhibits, folded = _arrange_for_own_rows(run, name, by_client[0])
        context = [*_count_ties(run, name), *_count_clear_gains(run, name), *([str(answer)] if run.results else [])]
        answer = _answer_for_own_rows(run, name)
    if summary.get("near_constant"):
        notices = [_warn_of_constant(summary)]
    else:
        notices = []
    if summary.get("gradients"):
        gradients = [_tabulate_gradients(summary["gradients"])]
    else:
        gradients = []
    return StudyResult(
        title="",
        answer=answer,
        context=tuple(context),
        notices=tuple(notices),
        exhibits=tuple(exhibits),
        details=(*folded, *_tabulate_baselines(run), *by_client[1:], *gradients),
        methods=tuple(_describe_methods(run)),
    )


def _arrange_for_own_rows(run: Run, name: str, by_site: Table) -> tuple[list[Exhibit], list[Table]]:
    """Return the exhibits to show and the tables to fold, so that no shown table repeats a figure."""
    means = _tabulate_means(run, name)
    curves = _plot_rounds(run)
    test_tables = list(_list_test_tables(run))
    if _has_boosting(run) or not curves:
        return [means, by_site, *test_tables, *curves], []
    if run.results.keys() == {name}:  # the table of means has that row
        test_tables = [table for table in test_tables if table.name != "test-set"]
    split = _describe_split(run)
    if split:  # a caveat about the sites must not be folded away with the means
        by_site = replace(by_site, notes=(split, *by_site.notes))
    return [*curves, by_site], [means, *test_tables]


def _warn_of_constant(summary: Mapping[str, Any]) -> Notice:
    if not summary.get("gradients"):
        return _NEAR_CONSTANT
    strategy = mapping(mapping(summary.get("settings")).get("strategy"))
    return replace(_NEAR_CONSTANT, remedy=_UNDER_NOISE.format(section="strategy" if "tau" in strategy else "train"))


def _leads_with_own_rows(run: Run) -> bool:
    """Return whether every site can be compared with its local-only model, on no fewer rows than a test set has.

    That tells a site whether joining pays. The choice does not depend on which comparison is more favourable.
    """
    names = _list_client_metrics(run)
    if not names or len(run.by_client) < max(2, len(run.clients)):
        return False
    is_complete = len(gains_of(run.by_client, names[0])) == len(run.by_client)
    is_own = all(client.own for client in run.by_client)
    return is_complete and is_own and sum(client.rows for client in run.by_client) >= (run.test_examples or 0)


def average_sites(run: Run, name: str) -> dict[str, float]:
    """Return each model's metric at the sites, weighted by their rows."""
    clients = [client for client in run.by_client if name in client.results]
    values = [client.results[name].values for client in clients]
    weights = [max(client.rows, 1) for client in clients]
    common = [model for model in MODEL_ORDER if all(model in each for each in values)]
    return {model: fmean([each[model] for each in values], weights) for model in common}


def _answer_for_own_rows(run: Run, name: str) -> Answer:
    gains = gains_of(run.by_client, name)
    means = average_sites(run, name)
    better = sum(gain.gain > 0 for gain in gains.values())
    after = (
        f" with the federated model: its mean {label(name)} was {metric(name, means['federated'])}, against "
        f"{_quote_local(name, means)}."
    )
    return Answer("On their own held-out rows, ", f"{better} of {len(gains)} sites did better", after)


def _quote_local(name: str, values: Mapping[str, float]) -> str:
    if BEST_ALONE in values:
        return f"{metric(name, values[BEST_ALONE])} for each site's better local model"
    return f"{metric(name, values['alone'])} for local-only models"


def _has_boosting(run: Run) -> bool:
    return any(client.best_alone_model for client in run.by_client)


def _count_ties(run: Run, name: str) -> Iterator[str]:
    """Yield at how many sites both models score the same, as an AUC does if they rank a few coarse inputs alike."""
    ties = sum(gain.gain == 0 for gain in gains_of(run.by_client, name).values())
    if ties:
        yield f"At {count(ties, 'site')}, both scored the same."


def _count_clear_gains(run: Run, name: str) -> Iterator[str]:
    """Yield at how many sites the interval of the gain excludes 0, if every site has one."""
    gains = gains_of(run.by_client, name).values()
    if all(gain.low is not None and gain.high is not None for gain in gains):
        won = sum((gain.low or 0.0) > 0 for gain in gains)
        lost = sum((gain.high or 0.0) < 0 for gain in gains)
        yield f"The gain was statistically significant at {won or 'none'} of the sites, and a loss at {lost or 'none'}."


def _tabulate_means(run: Run, name: str) -> Table:
    results = {sentence(_OWN_ROWS): Result(name, average_sites(run, name), {})}
    if name in run.results:
        results[f"A common set of {_describe_test_set(run)}"] = run.results[name]
    models = _list_models(results.values(), MODEL_ORDER[:-1])
    head = (_heading(name), *(sentence(model_label(model, run.constant)) for model in models))
    rows = tuple(Row(place, tuple(_format_values(result, models))) for place, result in results.items())
    notes = ("Means over the sites are weighted by their held-out rows.", *filter(None, [_describe_split(run)]))
    if _has_boosting(run):  # too many models for one line
        head = ("Model", *results)
        notes = (*notes, _BOOSTING)
        models = _list_models(results.values(), _MEANS_OF_TABLES)
        cells = zip(*(_format_values(result, models) for result in results.values()), strict=True)
        labels = (sentence(model_label(model, "constant prediction")) for model in models)
        rows = tuple(Row(heading, own) for heading, own in zip(labels, cells, strict=True))
    notes += (_OUTSIDE_EPSILON,) if run.private else ()
    return Table("means", f"Mean {label(name)} of each model", head, rows, notes)


def _describe_split(run: Run) -> str | None:
    if run.data_split:
        return f"{sentence(run.data_split).removesuffix('.')}."
    return None


def _answer(run: Run) -> Answer | None:
    if run.results:
        name, result = next(iter(run.results.items()))
        return _compare(f"On {_describe_test_set(run)}", name, result.values, run)
    names = _list_client_metrics(run)
    if names:
        return _compare(f"On average over {_OWN_ROWS}", names[0], average_sites(run, names[0]), run)
    shared = next((each.shared_mean for each in reversed(run.rounds) if each.shared_mean), None)
    if shared:
        name = metric_order(shared)[0]
        return Answer(
            "In the last round, the sites reported ", f"a mean {label(name)} of {metric(name, shared[name])}", "."
        )
    return None


def _compare(where: str, name: str, values: Mapping[str, float], run: Run) -> Answer:
    phrases = {"pooled": "for pooled training", "pooled_boosting": "for pooled boosting"}
    if "pooled_boosting" in values:  # the other pooled model ignores the site, which can flatter the federated one
        del phrases["pooled"]
    others = [_quote_local(name, values)] if "alone" in values else []
    others += [f"{metric(name, values[model])} {phrase}" for model, phrase in phrases.items() if model in values]
    if not others and "constant" in values:
        others = [f"{metric(name, values['constant'])} for the {run.constant}"]
    after = f", against {series(others)}." if others else "."
    return Answer(f"{where}, the federated model's ", f"{label(name)} was {metric(name, values['federated'])}", after)


def _count_gains(run: Run) -> Iterator[str]:
    """Yield how many sites do better with the federated model, and how many with their own."""
    names = _list_client_metrics(run)
    gains = list(gains_of(run.by_client, names[0]).values()) if names else []
    if len(gains) < 2:
        return
    phrases = []
    if _has_boosting(run):
        local = "their better local model"
    else:
        local = "their local-only model"
    for sign, model in ((1, "the federated model"), (-1, local)):
        better = [gain for gain in gains if sign * gain.gain > 0]
        tested = [gain for gain in better if gain.low is not None and gain.high is not None]
        clear = sum(not (gain.low or 0.0) <= 0 <= (gain.high or 0.0) for gain in tested)
        phrases.append(f"{len(better)} with {model}" + (f" ({clear or 'none'} significantly)" if tested else ""))
    yield f"Of {len(gains)} sites, {phrases[0].replace(' with', ' did better with', 1)}, and {phrases[1]}."


def _describe_test_set(run: Run) -> str:
    if run.test_examples:
        return f"{run.test_examples:,} test rows"
    return "the test rows"


def _list_client_metrics(run: Run) -> list[str]:
    return metric_order({name for client in run.by_client for name in client.results})


def _list_models(results: Iterable[Result], order: tuple[str, ...]) -> list[str]:
    measured = {model for result in results for model in result.values}
    return [model for model in order if model in measured]


def _format_values(result: Result, models: Iterable[str]) -> list[str]:
    return [metric(result.metric, result.values[model]) if model in result.values else NOT_GIVEN for model in models]


def _list_test_tables(run: Run) -> Iterator[Table]:
    if not run.results:
        return
    models = _list_models(run.results.values(), MODEL_ORDER)
    headings = {model: sentence(model_label(model, run.constant)) for model in models}
    for model in headings.keys() & LOCAL_MODELS:
        headings[model] += " (mean)"
    rows = tuple(Row(label(name), tuple(_format_values(result, models))) for name, result in run.results.items())
    notes: tuple[str, ...] = (_NO_NOISE,) if "alone" in models else ()
    notes += (_BOOSTING,) if BEST_ALONE in models else ()
    notes += (_OUTSIDE_EPSILON,) if BEST_ALONE in models and run.private else ()
    yield Table("test-set", f"Performance on {_describe_test_set(run)}", ("Measure", *headings.values()), rows, notes)
    compared = [model for model in models if any(model in result.gains for result in run.results.values())]
    if BEST_ALONE in compared:
        compared = [model for model in compared if model not in ("alone", "alone_boosting")]
    if compared:
        rows = tuple(
            Row(label(name), tuple(gained(name, result.gains[m]) if m in result.gains else NOT_GIVEN for m in compared))
            for name, result in run.results.items()
        )
        notes = ("A positive gain favours the federated model.", *([_POINTS] if "accuracy" in run.results else []))
        head = ("Measure", *(f"Over {headings[model].lower()}" for model in compared))
        yield Table("gains", f"Gain of the federated model ({CI})", head, rows, notes)


def _tabulate_clients(run: Run, name: str) -> Table:
    clients = [client for client in worst_first(run.by_client, name) if name in client.results]
    order, local = (_BY_CLIENT_OF_TABLES, "better local") if _has_boosting(run) else (_BY_CLIENT, "local-only")
    models = _list_models((client.results[name] for client in clients), order)
    gains = gains_of(clients, name)
    factor = 100 if name == "accuracy" else 1
    rows = []
    for client in clients:
        cells = [f"{client.rows:,}", *_format_values(client.results[name], models)]
        mark = None
        gain = gains.get(client.client)
        if gain is not None:
            low, high = (None if end is None else factor * end for end in (gain.low, gain.high))
            mark = Mark(factor * gain.gain, low, high)
        if gains:
            cells.append(NOT_GIVEN if gain is None else gained(name, gain))
        rows.append(Row(client.client, tuple(cells), mark))
    if all(client.own for client in clients):
        where = "own held-out rows"
    else:
        where = "own held-out rows, or else on the test set"
    notes = [*filter(None, [who_loses(run.by_client, name)]), f"Measured on each site's {where}."]
    head = ["Site", "Rows", *(sentence(model_label(model, run.constant)) for model in models)]
    if gains:
        head.append(f"Federated gain over {local} ({CI})")
        notes += ["A positive gain favours the federated model, and the smallest comes first."]
        notes += [_POINTS] if name == "accuracy" else []
    notes += [PERSONALIZED_NOTE.replace("`", "")] if "personalized" in models else []
    notes += [_OUTSIDE_EPSILON] if run.private else []
    axis = Axis(f"Gain over {local}", reference=0.0)
    place = _list_client_metrics(run).index(name)
    stem = f"gain-by-site-{place + 1}" if place else "gain-by-site"
    return Table(stem, f"{_heading(name)} at each site", tuple(head), tuple(rows), tuple(notes), axis, len(head) - 2)


def _tabulate_baselines(run: Run) -> Iterator[Table]:
    """Yield the leading metric of every baseline at each site, with the local model that was chosen."""
    if not _has_boosting(run):
        return
    name = _list_client_metrics(run)[0]
    rows = []
    for client in (each for each in run.by_client if name in each.results):
        values = _format_values(client.results[name], _BASELINES_OF_TABLES)
        rows.append(Row(client.client, (*values, client.best_alone_model or "too few rows to choose")))
    head = ("Site", *(sentence(model_label(model, run.constant)) for model in (*_BASELINES_OF_TABLES, BEST_ALONE)))
    notes = (_BOOSTING, *([_OUTSIDE_EPSILON] if run.private else []))
    yield Table("baselines-by-site", f"{_heading(name)} of the baselines at each site", head, tuple(rows), notes)


def _heading(name: str) -> str:
    if name == "r2":
        return label(name)
    return sentence(label(name))


def _plot_rounds(run: Run) -> list[Figure]:
    plots = []
    for name in metric_order({name for each in run.rounds for name in run.measured(each)}):
        scored = [(each.number, run.measured(each).get(name)) for each in run.rounds]
        last = next(value for _, value in reversed(scored) if value is not None)
        result = run.results.get(name) or Result(name, {"federated": last}, {})
        constant = ""
        if "constant" in result.values:
            constant = f" ({run.constant}: {metric(name, result.values['constant'])})"
        plots.append(RoundsPlot(f"{label(name)}{constant}", result, scored, run.void_rounds, run.constant))
    if not plots:
        return []
    notes = ["Measured on the common test set."]
    if not run.tested:
        notes = ["Measured by the clients on their own rows. The mean is weighted by their declared examples."]
    elif any(gain.low is not None for result in run.results.values() for gain in result.gains.values()):
        notes.append(
            f"Bars at the right are 95{SPACE}% confidence intervals of each baseline's difference from the federated "
            "model. The difference is statistically significant if the curve ends outside the bar."
        )
    notes += ["Void rounds are shaded."] if run.void_rounds else []
    caption = f"{_heading(plots[0].result.metric) if len(plots) == 1 else 'Performance'} by round"
    caption += "" if run.tested else ", as clients shared it"
    return [Figure("by-round", caption, tuple(plots), tuple(notes))]


def _tabulate_gradients(gradients: Mapping[str, Any]) -> Table:
    rows = []
    for model, norms in gradients["models"].items():
        quantiles = [f"{norms[name]:.3g}" for name in ("p10", "median", "p90")]
        cells = (*quantiles, f"{100 * norms['clipped']:.0f}{SPACE}%")
        rows.append(Row(f"{model} model, {count(norms['examples'], 'example')}", cells))
    head = ("Model", f"10{SPACE}%", "Median", f"90{SPACE}%", f"Clipped at {gradients['clip_norm']:g}")
    return Table(
        "gradients", "Gradient norm of an example", head, tuple(rows), (f"These norms are {gradients['privacy']}.",)
    )


def _describe_methods(run: Run) -> Iterator[str]:
    if run.results:
        places = [f"{_describe_test_set(run)} that no site trained on"]
    else:
        places = []
    places += ["each site's own held-out rows"] if any(client.own for client in run.by_client) else []
    if not places:
        return
    outside = ""
    if run.private:
        outside = ", without noise and outside the privacy guarantee"
    yield f"Models were also scored on {series(places)}{outside}."
    results = [*run.results.values(), *(result for client in run.by_client for result in client.results.values())]
    if any("alone" in result.values for result in results):
        yield f"{_NO_NOISE.replace(' are ', ' were ')} Confidence intervals of their differences are by the jackknife."
    if _has_boosting(run):
        yield (
            "Gradient-boosted trees were fitted in the same way. Gains at a site are over its additive model or its "
            "trees, whichever had the lower cross-validated loss on its training rows."
        )
