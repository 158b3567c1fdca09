"""Choose the `Evaluator` of a kind of model."""

from collections.abc import Mapping
from pkgutil import resolve_name
from typing import Any

from fedbucket.comparisons.evaluator import Evaluator
from fedbucket.learners.kind import ModelKind
from fedbucket.learners.site import Site

EVALUATORS: Mapping[str, str] = {
    "SumKind": "sums:SumEvaluator",
    "AdditiveKind": "additive:AdditiveEvaluator",
    "TreesKind": "trees:TreesEvaluator",
    "EncoderKind": "encoder:EncoderEvaluator",
    "RegressionKind": "regression:RegressionEvaluator",
    "NeuralKind": "pytorch:NeuralEvaluator",
    "RehearsalKind": "rehearsal:RehearsalEvaluator",
    "ArrayKind": "arrays:ArrayEvaluator",
}
"""The evaluator of each class of kinds and of its subclasses. It is imported on first use, because some need torch."""


def evaluator_of(kind: ModelKind, site: Site) -> Evaluator[Any]:
    """Return a new evaluator of a site that `kind` has opened."""
    name = next(EVALUATORS[base.__name__] for base in type(kind).__mro__ if base.__name__ in EVALUATORS)
    evaluator: Evaluator[Any] = resolve_name(f"fedbucket.comparisons.evaluators.{name}")(kind, site)
    return evaluator
