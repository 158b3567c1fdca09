"""Warn, once for all sites, that a script's federated model does not fit some of them."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace

from fedbucket.learners.results.comparison import metric_order
from fedbucket.learners.results.scores import Scores, gains, has_known_direction
from fedbucket.protocol.notices import Code, Notice
from fedbucket.wording import label, metric, series

PERSONALIZE = "A site can adapt the final model to its own examples with fedbucket.personalize()."

_NOTABLE_LOSS = 0.05  # relative; a loss has no interval to judge by
_MIN_ROWS = 30
_FINDINGS: Mapping[Code, str] = {
    "no-better-than-constant": "no better than a constant, by its loss,",
    "miscalibrated": "miscalibrated",
    "worsened": "worse than the local-only model",
}


def warn_of_better_local_model(federated: Scores, local: Scores) -> list[Notice]:
    """Warn if a local-only model is significantly better or, without intervals, has a notably lower loss.

    Masks are judged by their leading metric alone.
    """
    by_metric = {name: gain for name, gain in gains(federated, local).items() if has_known_direction(name)}
    judged = "loss"
    notable = _NOTABLE_LOSS if federated.rows >= _MIN_ROWS else math.inf
    if federated.leading_metric is not None:
        judged = federated.leading_metric if federated.leading_metric in by_metric else "loss"
        by_metric = {name: gain for name, gain in by_metric.items() if name == judged}
        notable = _NOTABLE_LOSS * max(1, _MIN_ROWS / federated.rows)  # a site often has only a few scans
    upper_limits = {name: gain.high for name, gain in by_metric.items() if gain.high is not None}
    worse = metric_order(name for name, high in upper_limits.items() if high < 0)
    can_judge_size = not upper_limits and judged in by_metric
    if worse:
        name = worse[0]
        verdict = "significantly better"
    elif can_judge_size and -by_metric[judged].gain > notable * abs(local.metrics[judged]):
        name = judged
        verdict = "better"
    else:
        return []
    values = f"{metric(name, local.metrics[name])}, against {metric(name, federated.metrics[name])}"
    sentence = f"Your local-only model is {verdict} on your held-out examples: its {label(name)} is {values}."
    return [Notice("worsened", sentence, "", PERSONALIZE)]


def merge_own_notices(notices: Sequence[Notice]) -> list[Notice]:
    """Return one site's notices, with those on the model's fit as one."""
    misfits = [notice for notice in notices if notice.code in _FINDINGS]
    if not misfits:
        return list(notices)
    first, *further = misfits
    detail = " ".join([first.detail, *(str(replace(notice, remedy="")) for notice in further)]).strip()
    others = [notice for notice in notices if notice not in misfits]
    return [replace(first, detail=detail, remedy=PERSONALIZE), *others]


def merge_site_notices(common: Sequence[Notice], by_site: Mapping[str, Sequence[Notice]]) -> list[Notice]:
    """Return a run's `common` notices and those of its sites, with those on the model's fit as one."""
    misfits: dict[Code, dict[str, Notice]] = {code: {} for code in _FINDINGS}
    sites_by_remark: dict[Notice, list[str]] = {}
    for site, notices in by_site.items():
        for notice in notices:
            if notice.code in misfits:
                misfits[notice.code][site] = notice
            else:
                sites_by_remark.setdefault(notice, []).append(site)

    merged = list(common)
    if misfits["miscalibrated"]:  # the common test set consists of the same rows
        merged = [notice for notice in merged if notice.code != "miscalibrated"]
    for notice, sites in sites_by_remark.items():
        merged.append(replace(notice, sentence=f"At {series(sites)}: {notice.sentence}"))
    codes = [code for code in misfits if misfits[code]]
    if codes:
        findings = "; ".join(f"{_FINDINGS[code]} at {series(list(misfits[code]))}" for code in codes)
        counts = [f"At {site}: {notice.detail or notice.sentence}" for site, notice in misfits["miscalibrated"].items()]
        sentence = f"On the sites' own held-out examples, the federated model is {findings}."
        merged.append(Notice(codes[0], sentence, " ".join(counts), PERSONALIZE))
    return merged
