"""Approximate the AUC or r² that a model owes to its site effects alone, from the published model.

A site's effect is adjusted for the inputs, so it is not the site's outcome rate. The figure here is what the effects
would score if all sites had the same distribution of inputs. Sites that differ only in their inputs add nothing to it.
"""

import math

import numpy as np

from fedbucket.learners.evaluation.figures import Evaluation
from fedbucket.protocol.notices import Notice
from fedbucket.table_models.additive.model import AdditiveModel, read_fitted_sites
from fedbucket.table_models.sums.learner import State
from fedbucket.table_models.sums.softmax import class_probabilities
from fedbucket.tables.rows.encoding import Floats
from fedbucket.wording import label

# Averaging a logistic curve over normal inputs of variance v flattens it by about √(1 + this × v).
_LOGISTIC_ATTENUATION = math.pi / 8
_MIN_SITE_GAIN = 0.08  # site effects that beat a constant's AUC or r² by less cause no warning
_LITTLE_GAIN = 0.02  # what the inputs add to the AUC or r², beyond one standard error
_WEAK_VARIANCE_RATIO = 0.5  # of the inputs' effects to the sites' effects


def score_site_effects(model: AdditiveModel, state: State) -> float | None:
    """Return the approximate AUC or r² of the site effects; None if the model has fewer than two."""
    sites = [site for site in read_fitted_sites(state).values() if site.rows > 0]
    if len(sites) < 2:
        return None
    shares = np.array([site.rows for site in sites])
    shares /= shares.sum()
    effects = np.array([site.effect for site in sites])  # shape (sites, outputs)
    if model.table.classes:
        attenuation = math.sqrt(1 + _LOGISTIC_ATTENUATION * _measure_input_variance(model))
        risks = class_probabilities((model.intercept + effects) / attenuation)
        return float(np.mean([_rank_sites(class_risks, shares) for class_risks in risks.T]))

    mean, deviation = model.target_moments
    if deviation <= 0:
        return None
    site_means = effects[:, 0]
    if model.table.has_log_link:
        factors = np.exp(site_means - site_means.max())
        site_means = mean * factors / (shares @ factors)
    variance_between = shares @ np.square(site_means - shares @ site_means)
    return min(float(variance_between) / deviation**2, 1.0)


def compare_with_site_effects(
    model: AdditiveModel, state: State, evaluation: Evaluation
) -> tuple[float | None, list[Notice]]:
    """Return the score of the site effects to show beside the evaluation, and a warning if the inputs add little."""
    metric, constant_score = ("auc", 0.5) if model.table.classes else ("r2", 0.0)
    score = evaluation.metrics.get(metric)
    site_score = score_site_effects(model, state)
    if score is None or site_score is None:
        return None, []
    is_site_notable = site_score >= constant_score + _MIN_SITE_GAIN
    is_gain_small = score.value - site_score < _LITTLE_GAIN + score.error
    if not is_site_notable or not is_gain_small:
        return site_score, []
    if _has_weak_inputs(model):
        sentence = f"The inputs seem to add little: the site effects alone give about the same {label(metric)}."
        detail = "The model may be of little use within a site."
        return site_score, [Notice("site-confounding", sentence, detail, "Validate it by site before use.")]
    if site_score >= score.value - _LITTLE_GAIN:
        return None, []  # strong inputs cannot add nothing, so the effects offset differences in the sites' inputs
    return site_score, []


def _measure_input_variance(model: AdditiveModel) -> float:
    """Return the variance of the inputs' part of the score, as if the inputs were independent."""
    variance = sum(model.importance(term) ** 2 for term in model.terms if not term.is_offset)
    for pair in model.pairs:
        variance += float(pair.first.shares(model.mass) @ np.square(pair.table) @ pair.second.shares(model.mass))
    return variance


def _has_weak_inputs(model: AdditiveModel) -> bool:
    """Return whether the inputs move the score clearly less than the sites do. Noise inflates the inputs' effects."""
    site_variance = np.var(list(model.site_effects.values()), axis=0).mean()
    return bool(_measure_input_variance(model) < _WEAK_VARIANCE_RATIO * site_variance)


def _rank_sites(risks: Floats, shares: Floats) -> float:
    """Return the AUC of predicting each site's risk for all its rows. `shares` has each site's share of the rows."""
    pairs = np.outer(shares * risks, shares * (1 - risks))  # of an event at one site, and a non-event at another
    wins = (1 + np.sign(risks[:, None] - risks)) / 2
    return float((pairs * wins).sum() / pairs.sum()) if pairs.any() else 0.5
