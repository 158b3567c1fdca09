"""Present one case's prediction: its risk beside the average, each input's effect, and the model's accuracy.

A case is one row that a member types into the console's scoring form. The page never shows a predicted class, because a
class depends on a threshold that the reader cannot see: a risk of 44 % at a prevalence of 5 % is not "negative".
"""

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from fedbucket.learners.evaluation.figures import CalibrationBin, Evaluation
from fedbucket.learners.prediction.explanation import Explanation
from fedbucket.learners.prediction.table_model import TableModel
from fedbucket.learners.results.exhibits import CI
from fedbucket.learners.results.names import Names
from fedbucket.learners.results.partial import describe_missing
from fedbucket.learners.results.rounding import (
    describe_count,
    format_percent,
    format_ratio,
    format_share,
    format_significant,
)
from fedbucket.learners.results.study import Answer
from fedbucket.table_models.evaluation.presentation import INCLUDES_SITE
from fedbucket.wording import SPACE, capitalize_first, series

_LARGEST_EXPONENT = 700.0  # math.exp overflows above 709


class Risk(NamedTuple):
    """The probability of one outcome for the case (`own`), and on average if that is known."""

    outcome: str
    own: float
    average: float | None


class Driver(NamedTuple):
    """One term of an additive prediction.

    Attributes:
        inputs: the label and the value of each of its columns.
        figures: its effect as text: a single figure, or one per class.
        bar: the length of its bar, from −1 to 1: its effect on the first output, divided by the largest such effect.
    """

    inputs: tuple[tuple[str, str], ...]
    figures: tuple[str, ...]
    bar: float


@dataclass(frozen=True)
class CaseResult:
    """The content of one case's page.

    Attributes:
        risks: one entry for a binary outcome or a survival horizon, and one per class for more classes. It is empty
            for a predicted value or a hazard ratio.
        explanation: None unless the model is additive.
    """

    answer: Answer
    risks: tuple[Risk, ...]
    explanation: Explanation | None
    drivers: tuple[Driver, ...]


def present_case(
    model: TableModel,
    names: Names,
    case: Mapping[str, str],
    outputs: list[float],
    explanation: Explanation | None,
    horizon: str | None,
) -> CaseResult:
    """Return the content of a case's page.

    Args:
        case: the cells as the user typed them, by column.
        outputs: the model's outputs for that case, as in a row of `TableModel.score_block`.
        horizon: the time up to which a survival model's risk applies.
    """
    if any(map(math.isnan, outputs)):  # for example, a regression cannot take the logarithm of an exposure of 0
        lacking = [names.label(name) for name in model.required_inputs if case.get(name) == ""]
        if lacking:
            reason = f", because this model needs a value of {series(lacking)}."
        else:
            reason = ": a logarithm or an exposure needs a value above 0, and a category a level with an estimate."
        answer = Answer("This case has ", "no prediction", reason)
        return CaseResult(answer, risks=(), explanation=None, drivers=())
    risks = tuple(_list_risks(model, names, outputs, horizon))
    drivers = tuple(_list_drivers(explanation, names, case)) if explanation else ()
    if risks:
        answer = _describe_risk(risks, horizon)
    else:
        answer = _describe_value(model, names, outputs[0])
    return CaseResult(answer, risks, explanation, drivers)


def describe_outcome(model: TableModel, names: Names) -> str:
    """Return the model's outcome, such as "readmitted = yes"."""
    level = model.outcome_class
    if level is None:  # the target is not binary
        return names.phrase(model.table.target)
    return names.condition(model.table.target, level)


def describe_accuracy(
    model: TableModel, names: Names, result: CaseResult | None, is_validated: bool = False
) -> dict[str, list[str]]:
    """Return the paragraphs on the model's held-out evaluation, by heading."""
    evaluation = model.evaluation
    if is_validated and (not isinstance(evaluation, Evaluation) or evaluation.withheld):
        return {}
    if not isinstance(evaluation, Evaluation):
        return {"Tested on": ["No held-out rows, so its accuracy is not known. A validation study measures it."]}
    if evaluation.withheld:
        return {"Tested on": [f"Its accuracy is not known: {evaluation.withheld}. A validation study measures it."]}
    sections = {}
    if result is not None and len(result.risks) == 1:
        sections["Calibration"] = [_describe_calibration(evaluation, result.risks[0].own)]
    # A model with site effects can score much better across all sites than within any one of them.
    caveats = [INCLUDES_SITE] if model.sites else []
    without = f", {describe_missing(evaluation.missing)}" if evaluation.missing else ""
    if evaluation.missing:
        caveats.append(f"It was measured {describe_missing(evaluation.missing)}.")
    if "auc" in evaluation.metrics:
        auc = format_ratio(evaluation.metrics["auc"], CI)
        sections["Discrimination"] = [f"AUC {auc}, where 0.5 is guessing and 1 is perfect.", *caveats]
    if "r2" in evaluation.metrics:
        r2 = format_ratio(evaluation.metrics["r2"], CI)
        sections["Explained"] = [f"r² {r2}, where 1 is perfect.", *caveats]
    if evaluation.row_count is not None:
        rows = describe_count(evaluation.row_count, f"held-out {names.nouns}")
        sections["Tested on"] = [f"{capitalize_first(rows)} of the sites that fitted it{without}."]
    return sections


def _list_risks(model: TableModel, names: Names, outputs: list[float], horizon: str | None) -> Iterator[Risk]:
    """Yield the risk up to a survival horizon, that of a binary outcome's event, or each class's probability."""
    averages = model.averages or (None,) * len(outputs)
    if horizon:
        yield Risk(f"{describe_outcome(model, names)} by {horizon}", outputs[0], averages[0])
    # `classes` is empty unless the model is a classifier. Only a binary target has an `outcome_class`: its event.
    for level, probability, average in zip(model.classes, outputs, averages, strict=False):
        if model.outcome_class is None or level == model.outcome_class:
            yield Risk(names.condition(model.table.target, level), probability, average)


def _describe_risk(risks: tuple[Risk, ...], horizon: str | None) -> Answer:
    risk = max(risks, key=lambda candidate: candidate.own)
    percent = format_percent(risk.own)
    if risk.average is None:
        comparison = ""
    else:
        comparison = f", against an average of {format_percent(risk.average)}"
    if horizon:
        return Answer(f"By {horizon}, this case’s estimated risk is ", percent, f"{comparison}.")
    if len(risks) == 1:
        return Answer("This case’s estimated risk is ", percent, f"{comparison}.")
    return Answer(f"This case’s highest probability, that of {risk.outcome}, is ", percent, f"{comparison}.")


def _describe_value(model: TableModel, names: Names, value: float) -> Answer:
    if model.prediction_name == "hazard_ratio":
        ending = " that of a case with typical numbers and reference levels. Give a horizon for a risk."
        return Answer("This case’s hazard is ", f"{format_significant(value)} times", ending)
    target = model.table.target
    unit = f"{SPACE}{names.unit(target)}" if names.unit(target) else ""
    if model.averages:
        comparison = f", against an average of {format_significant(model.averages[0])}."
    else:
        comparison = "."
    return Answer(f"The predicted {names.phrase(target)} is ", format_significant(value) + unit, comparison)


def _list_drivers(explanation: Explanation, names: Names, case: Mapping[str, str]) -> Iterator[Driver]:
    """Yield the terms of a prediction, with the strongest effect first."""
    terms = explanation.terms
    strengths = {columns: max(map(abs, effects)) for columns, effects in terms.items()}
    largest_effect = max((abs(effects[0]) for effects in terms.values()), default=0.0)
    for columns in sorted(terms, key=lambda columns: -strengths[columns]):
        effects = terms[columns]
        inputs = tuple((names.label(name), _format_cell(names, name, case[name])) for name in columns)
        if not inputs:  # the site's effect has no column
            inputs = (("Site", "ours"),)
        figures = tuple(_format_effect(effect, explanation) for effect in effects)
        bar = effects[0] / largest_effect if largest_effect else 0.0
        yield Driver(inputs, figures, bar)


def _format_cell(names: Names, column: str, cell: str) -> str:
    if not cell:
        return "not known"
    unit = names.unit(column)
    if unit:
        return f"{cell}{SPACE}{unit}"
    return names.level(column, cell)


def _format_effect(effect: float, explanation: Explanation) -> str:
    """Return an effect as a signed difference or, if it is on a logarithmic scale, as a factor such as "× 1.25"."""
    if explanation.scale == "value":
        sign = "+" if effect > 0 else ""
        return sign + format_significant(effect)
    factor = math.exp(min(effect, _LARGEST_EXPONENT))
    if 0.1 <= factor < 100:  # outside this range, two decimals show too few or too many digits
        return f"×{SPACE}{factor:.2f}"
    return f"×{SPACE}{format_significant(factor, 2)}"


def _describe_calibration(evaluation: Evaluation, risk: float) -> str:
    for group in evaluation.calibration:
        if _contains_risk(group, risk):
            expected = format_percent(group.predicted)
            observed = format_share(group.observed_share, CI)
            return f"In this case’s risk group, the model expected {expected}, and {observed} had the outcome."
    return "Too few held-out rows had a similar predicted risk to check the calibration."


def _contains_risk(group: CalibrationBin, risk: float) -> bool:
    low = group.predicted_from
    high = group.predicted_below
    return low is not None and high is not None and low <= risk <= high
