"""Take the baselines that have failed out of a run's comparison, and warn of them."""

from fedbucket.learners.results.baseline_checks import (
    describe_failure,
    name_local_models,
    warn_of_failure,
    warn_of_work_limit,
)
from fedbucket.learners.results.scores import ScoresBySet, combine_scores
from fedbucket.local.comparison import Comparison
from fedbucket.protocol.notices import Notice

_POOLED = ""
_TEST_SET = ""


def withhold_failed_baselines(comparison: Comparison, *, judges_scores: bool) -> tuple[Comparison, list[Notice]]:
    """Return the comparison without them, and the warnings about failed and unfinished baselines.

    Args:
        judges_scores: whether a baseline can also fail by its scores, as one that is trained by gradient steps can.
    """
    notices = []
    kept = {}
    for name, by_set in {**comparison.alone, _POOLED: comparison.pooled}.items():
        reason = comparison.failures.get(name)
        if reason is None and judges_scores:
            reason = _judge_scores(comparison, name, by_set)
        if reason is None:
            kept[name] = by_set
        else:
            notices.append(warn_of_failure(_name_baselines([name]), reason))
    unfinished = [name for name in comparison.unfinished if name in kept]
    if unfinished:
        notices.append(warn_of_work_limit(_name_baselines(unfinished)))
    pooled = kept.pop(_POOLED, {})
    return comparison.model_copy(update={"pooled": pooled, "alone": kept}), notices


def _judge_scores(comparison: Comparison, name: str, by_set: ScoresBySet) -> str | None:
    """Judge a site's model on its own held-out rows, and the pooled model on the test set, or else on what there is."""
    sets = sorted(by_set.keys() & comparison.federated.keys())
    preferred = _TEST_SET if name == _POOLED else name
    if preferred in sets:
        sets = [preferred]
    if not sets:
        return None
    constant = None
    if comparison.constant.keys() >= set(sets):
        constant = combine_scores([comparison.constant[set_name] for set_name in sets])
    baseline = combine_scores([by_set[set_name] for set_name in sets])
    federated = combine_scores([comparison.federated[set_name] for set_name in sets])
    return describe_failure(baseline, federated, constant)


def _name_baselines(names: list[str]) -> str:
    sites = [name for name in names if name != _POOLED]
    parts = ["the pooled model"] if _POOLED in names else []
    if sites:
        parts.append(name_local_models(sites))
    return " and ".join(parts)
