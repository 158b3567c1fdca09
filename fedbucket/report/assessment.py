"""What an additive model's file records about it, as fields of summary.json and as lines for a terminal."""

import json
from collections.abc import Mapping
from typing import Any

from fedbucket.exchange.errors import InvalidTensorFile
from fedbucket.exchange.settings import FederationSettings
from fedbucket.exchange.visible import visible
from fedbucket.learners.additive.evaluation import Estimate, Evaluation
from fedbucket.learners.additive.model import AdditiveModel
from fedbucket.learners.model_file import read_model_file
from fedbucket.models.effects import list_effects
from fedbucket.models.table_model import build_model
from fedbucket.report.lenient import names
from fedbucket.report.regression import describe_estimates, estimates_in
from fedbucket.report.results import metric_order
from fedbucket.report.study_statistics import describe_column
from fedbucket.wording import label, metric, significant


def is_additive(settings: FederationSettings) -> bool:
    """Return whether the federation fits the additive table model."""
    return settings.table is not None and settings.table.model == "additive"


def has_assessment(settings: FederationSettings) -> bool:
    """Return whether the federation's model file records results of its own."""
    return is_additive(settings) or (settings.table is not None and settings.table.is_regression)


def assess(settings: FederationSettings, model: bytes) -> dict[str, Any]:
    """Return the fields `evaluation`, `model_warnings` and `effects` of an additive model, or the field `regression`.

    Raises:
        InvalidTensorFile: the file is damaged.
    """
    if not has_assessment(settings):
        return {}
    source = f"the model of {settings.name}"
    if (file := read_model_file(model, source)) is None:
        raise InvalidTensorFile(f"{source}: expected a schema in its metadata, found none")
    found = build_model(file, source)
    if (results := found.estimates) is not None:
        return {"regression": results.model_dump(mode="json")}
    assert isinstance(found.predictor, AdditiveModel), "the settings name this model"
    assert found.evaluation is not None, "an additive model has one"
    return {
        "evaluation": found.evaluation.model_dump(mode="json"),
        "model_warnings": list(found.warnings),
        "effects": [each.model_dump(mode="json") for each in list_effects(found.predictor) if found.is_fitted],
    }


def evaluation_in(summary: Mapping[str, Any], field: str = "evaluation") -> Evaluation | None:
    """Return the evaluation in a run's summary; None if it has none."""
    found = summary.get(field)
    return Evaluation.from_bytes(json.dumps(found).encode(), f"{field} in summary.json") if found else None


def describe_assessment(summary: Mapping[str, Any]) -> list[str]:
    """Return the evaluation and the warnings in a summary as lines; none for a model without them."""
    lines = describe_estimates(results) if (results := estimates_in(summary)) else []
    if statistics := summary.get("statistics"):
        lines += [" ".join(f"{name}: {describe_column(each)}".split()) for name, each in statistics["columns"].items()]
        lines.append(f"each count has noise of ± {statistics['error']:.0f} (one standard deviation)")
    if (evaluation := evaluation_in(summary)) is not None:
        if evaluation.withheld:
            lines.append(f"no evaluation: {evaluation.withheld}")
        else:
            figures = ", ".join(f"{name} {value} ± {error}" for name, value, error in list_figures(evaluation))
            lines.append(f"on about {evaluation.rows} held-out rows of all clients: {figures} (± one standard error)")
    return [visible(line) for line in (*lines, *(f"warning: {each}" for each in names(summary.get("model_warnings"))))]


def list_figures(evaluation: Evaluation) -> list[tuple[str, str, str]]:
    """Return the label, value and standard error of each metric, the leading one first."""
    return [(label(name), *_format(name, evaluation.metrics[name])) for name in metric_order(evaluation.metrics)]


def _format(name: str, estimate: Estimate) -> tuple[str, str]:
    return metric(name, estimate.value), significant(estimate.error, 2)
