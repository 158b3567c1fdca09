"""The sentences that go with the table of `model_table.py`: is a model significantly better or worse than a local one?

A *gain* is the improvement over a local-only model. It is *significant* if its confidence interval excludes 0, and
*untested* if it has no interval or was not measured (None). A gain that is not significant counts for neither model.
"""

import math
from collections.abc import Mapping, Sequence

from fedbucket.learners.results.scores import Gain
from fedbucket.learners.results.study import Answer
from fedbucket.wording import all_of, count, join_first_few

FEDERATED = "the federated model"
_LOCAL = "a local one"
_MIN_TESTED_SHARE = 0.8  # of the rows; otherwise the tested sites' mean says too little about the table's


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


def average_gains(gains: Mapping[str, Gain | None], rows: Mapping[str, int]) -> Gain | None:
    """Return the mean gain of sites with their own rows, weighted by those. None if too many rows are untested.

    The sites' errors are independent, so their weighted half-widths add in quadrature.
    """
    tested_rows = 0
    weighted_gains = 0.0
    weighted_half_widths = []
    for site, site_rows in rows.items():
        gain = gains.get(site)
        if gain is None or gain.low is None or gain.high is None:
            continue
        tested_rows += site_rows
        weighted_gains += site_rows * gain.gain
        weighted_half_widths.append(site_rows * (gain.high - gain.low) / 2)
    if not tested_rows or tested_rows < _MIN_TESTED_SHARE * sum(rows.values()):
        return None
    mean = weighted_gains / tested_rows
    half_width = math.hypot(*weighted_half_widths) / tested_rows
    return Gain(gain=mean, low=mean - half_width, high=mean + half_width)


def judge_sites(
    opening: str, gains: Mapping[str, Gain | None], model: str = FEDERATED, mean: Gain | None = None
) -> Answer:
    """Return the verdict on each site's gain. It counts the significant gains and losses, and the untested sites.

    Args:
        mean: the result of `average_gains`. A small loss at every site can be significant only on average.
    """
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
    where_better = _locate(winners, len(gains), on_average=is_significant_gain(mean))
    where_worse = _locate(losers, len(gains), on_average=is_significant_loss(mean), with_names=True)
    if not where_better and not where_worse:
        return _say_too_few(opening, model, _LOCAL)._replace(after=ending)

    findings = []
    if where_better:
        findings.append(f"significantly better than {_LOCAL} {where_better}")
    if where_worse:
        baseline = "" if where_better else f" than {_LOCAL}"
        findings.append(f"significantly worse{baseline} {where_worse}")
    return Answer(f"{opening}, {model} is ", ", and ".join(findings), ending)


def _locate(sites: Sequence[str], total: int, *, on_average: bool, with_names: bool = False) -> str:
    """Return where a difference is significant, such as "at 2 of 3 sites and on average"; empty if nowhere."""
    if len(sites) == total:
        return f"at {all_of(total, 'site')}"
    places = []
    if sites:
        names = f" ({join_first_few(sites)})" if with_names else ""
        places.append(f"at {len(sites)} of {total} sites{names}")
    if on_average:
        places.append("on average")
    return " and ".join(places)


def _say_too_few(opening: str, model: str, baseline: str) -> Answer:
    before = f"{opening}, {model} does not differ significantly from {baseline}: "
    return Answer(before, "these rows are too few to tell", ".")


def _list_losers(gains: Mapping[str, Gain | None]) -> list[str]:
    """Return the sites with a significant loss, the largest loss first."""
    losses = {site: gain.gain for site, gain in gains.items() if gain is not None and is_significant_loss(gain)}
    return sorted(losses, key=lambda site: losses[site])
