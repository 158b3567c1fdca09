"""The sentences that go with the table of `model_table.py`: is a model significantly better or worse than a local one?

A *gain* is the improvement over a local-only model. It is *significant* if its confidence interval excludes 0, and
*untested* if it has no interval or was not measured (None). A gain that is not significant counts for neither model.
"""

from collections.abc import Mapping, Sequence

from fedbucket.learners.results.scores import Gain
from fedbucket.learners.results.study import Answer
from fedbucket.wording import all_of, count, join_first_few

FEDERATED = "the federated model"
_LOCAL = "a local one"


def is_tested(gain: Gain | None) -> bool:
    return gain is not None and gain.low is not None and gain.high is not None


def is_significant_gain(gain: Gain | None) -> bool:
    return gain is not None and gain.low is not None and gain.low > 0


def is_significant_loss(gain: Gain | None) -> bool:
    return gain is not None and gain.high is not None and gain.high < 0


def is_significant(gain: Gain | None) -> bool:
    return is_significant_gain(gain) or is_significant_loss(gain)


def judge_gain(opening: str, gain: Gain | None, model: str = FEDERATED, baseline: str = _LOCAL) -> Answer:
    """Return the verdict on one gain of `model` over `baseline`.

    Args:
        opening: the sentence's first words, which name the rows: "On the common test rows".
    """
    if is_significant_gain(gain):
        return Answer(f"{opening}, {model} is ", "significantly better", f" than {baseline}.")
    if is_significant_loss(gain):
        return Answer(f"{opening}, {model} is ", "significantly worse", f" than {baseline}.")
    if is_tested(gain):
        return _say_too_few(opening, model, baseline)
    return Answer(f"{opening}, the difference between {model} and {baseline} was ", "not tested", ".")


def judge_sites(opening: str, gains: Mapping[str, Gain | None], model: str = FEDERATED) -> Answer:
    """Return the verdict on each site's gain. It counts the significant gains and losses, and the untested sites."""
    untested = [site for site, gain in gains.items() if not is_tested(gain)]
    if len(untested) == len(gains):
        return judge_gain(opening, None, model)
    if len(gains) == 1:
        return judge_gain(opening, next(iter(gains.values())), model)

    ending = "."
    if untested:
        ending = f"; at {count(len(untested), 'site')} ({join_first_few(untested)}), the difference was not tested."
    winners = [site for site, gain in gains.items() if is_significant_gain(gain)]
    losers = _list_losers(gains)
    if not winners and not losers:
        return _say_too_few(opening, model, _LOCAL)._replace(after=ending)

    findings = []
    if winners:
        findings.append(f"significantly better than {_LOCAL} at {_count_sites(winners, len(gains))}")
    if losers:
        baseline = "" if winners else f" than {_LOCAL}"
        names = "" if len(losers) == len(gains) else f" ({join_first_few(losers)})"
        findings.append(f"significantly worse{baseline} at {_count_sites(losers, len(gains))}{names}")
    return Answer(f"{opening}, {model} is ", ", and ".join(findings), ending)


def _say_too_few(opening: str, model: str, baseline: str) -> Answer:
    before = f"{opening}, {model} does not differ significantly from {baseline}: "
    return Answer(before, "these rows are too few to tell", ".")


def _list_losers(gains: Mapping[str, Gain | None]) -> list[str]:
    """Return the sites with a significant loss, the largest loss first."""
    losses = {site: gain.gain for site, gain in gains.items() if gain is not None and is_significant_loss(gain)}
    return sorted(losses, key=lambda site: losses[site])


def _count_sites(sites: Sequence[str], total: int) -> str:
    """Return "all three sites" or "2 of 3 sites"."""
    if len(sites) == total:
        return all_of(total, "site")
    return f"{len(sites)} of {total} sites"
