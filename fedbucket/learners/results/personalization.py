"""Report whether a site has gained by adapting the federated model to its own rows, for the terminal and the console.

The argument `scores` holds each model's metrics on the site's held-out rows, by the model's name. `BEST_ALONE` names
the better of the models that the site has fitted to its own rows only.
"""

from collections.abc import Iterator, Mapping

from fedbucket.learners.results.comparison import BEST_ALONE, metric_order
from fedbucket.learners.results.exhibits import CI, Row, Table
from fedbucket.learners.results.scores import Gain, Scores, gains, warn_of_shape_groups
from fedbucket.wording import capitalize_first, format_gain, label, metric, model_label

_COMPARED_MODELS = {"federated": "the federated model", BEST_ALONE: "your better local model"}


def judge_personalization(scores: Mapping[str, Scores]) -> Iterator[str]:
    """Yield one sentence per baseline, which compares it with the personalised model on the main metric."""
    for model, phrase in _COMPARED_MODELS.items():
        if model not in scores:
            continue
        by_metric = gains(scores["personalized"], scores[model])
        if not by_metric:
            continue
        main_metric = metric_order(by_metric, scores["personalized"].leading_metric)[0]
        gain = by_metric[main_metric]
        gain_text = f"the gain in {label(main_metric)} is {format_gain(main_metric, gain)}"
        yield f"The personalised model is {_phrase_comparison(gain)} {phrase} on your held-out rows: {gain_text}."
    yield from map(str, warn_of_shape_groups(scores.values()))


def tabulate_personalization(scores: Mapping[str, Scores]) -> Table:
    """Return each model's metrics on the held-out rows."""
    models = [model for model in (BEST_ALONE, "federated", "personalized") if model in scores]
    gain_by_metric = gains(scores["personalized"], scores["federated"])
    common_metrics = set(gain_by_metric)
    for model in models:
        common_metrics.intersection_update(scores[model].metrics)

    rows = []
    for name in metric_order(common_metrics, scores["personalized"].leading_metric):
        values = (metric(name, scores[model].metrics[name]) for model in models)
        rows.append(Row(label(name), (*values, format_gain(name, gain_by_metric[name]))))
    model_headings = [capitalize_first(model_label(model)) for model in models]
    head = ("Measure", *model_headings, f"Gain over federated ({CI})")
    return Table("personalization", f"On {scores['federated'].rows:,} held-out rows", head, tuple(rows))


def _phrase_comparison(gain: Gain) -> str:
    if gain.gain == 0:
        return "as good as"
    direction = "better than" if gain.gain > 0 else "worse than"
    if gain.low is None or gain.high is None:  # there is no confidence interval
        return f"possibly {direction}"
    if gain.low <= 0 <= gain.high:
        return f"not significantly {direction}"
    return f"significantly {direction}"
