"""Score the additional baselines with which a local run compares a table model.

A site's "own models" are boosted trees and an additive model, each fitted on that site's rows alone. The "better" model
has the lower cross-validated loss. Boosted trees are also fitted on all sites' pooled rows.

`test` is the source of a common test set, if the run has one. `score_predictor` scores a model on that set if it is
given, and otherwise on the site's held-out rows.
"""

from collections.abc import Sequence
from typing import Any

from fedbucket.comparisons.evaluator import Evaluator
from fedbucket.learners.prediction.table_model import Predictor
from fedbucket.learners.results.comparison import LocalModel
from fedbucket.learners.results.scores import Scores
from fedbucket.protocol.documents import Document
from fedbucket.protocol.errors import TooFewRows

_TEST_SET = ""  # the test set's name among the evaluation sets; the others are named after their sites


class OwnScores(Document):
    """The scores of a site's boosted trees and of its better local model, by evaluation set."""

    boosting: dict[str, Scores]
    better: dict[str, Scores]
    better_name: LocalModel


def score_own_models(site: Evaluator[Any], test: str | None) -> OwnScores | None:
    """Score a site's own models on its held-out rows and the test set; None if it has no table or too few rows."""
    models = site.find_own_models()
    if models is None:
        return None
    boosting = _score(site, models.boosting, test)
    if models.better is models.boosting:
        better = boosting
    else:
        better = _score(site, models.better, test)
    return OwnScores(boosting=boosting, better=better, better_name=models.better_name)


def score_pooled_boosting(sites: Sequence[Evaluator[Any]], test: str | None) -> dict[str, Scores]:
    """Return the scores of boosted trees fitted on all sites' rows, by evaluation set.

    The trees take the site as an input. The test set belongs to no site, so it gets a second model without that input.
    The result is empty if there is no table or there are too few rows.
    """
    from fedbucket.comparisons.baselines.own_models import fit_pooled_boosting

    first_site = sites[0]
    table = first_site.site.schema
    if table is None or not all(site.has_own_models for site in sites):
        return {}
    training = first_site.read_pooled_rows(sites[1:])  # its own rows and those of the other sites
    try:
        models = fit_pooled_boosting(table, training, knows_site=True)
    except TooFewRows:
        return {}
    by_set = {site.id: site.score_predictor(model) for site, model in zip(sites, models, strict=True)}
    if test is not None:
        model_without_site, *_ = fit_pooled_boosting(table, training, knows_site=False)  # the same for every site
        by_set[_TEST_SET] = first_site.score_predictor(model_without_site, test)
    return {name: scores for name, scores in by_set.items() if scores is not None}


def _score(site: Evaluator[Any], model: Predictor, test: str | None) -> dict[str, Scores]:
    """Return a model's scores on the site's held-out rows and on the test set, by evaluation set."""
    by_set = {site.id: site.score_predictor(model)}
    if test:
        by_set[_TEST_SET] = site.score_predictor(model, test)
    return {name: scores for name, scores in by_set.items() if scores is not None}
