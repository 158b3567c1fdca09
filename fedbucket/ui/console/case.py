"""One case's prediction for a reader: a risk beside the average, what drives it, and how far to trust it.

It is never a class, which would hide a threshold: a risk of 44 % at a prevalence of 5 % is not "negative".
"""

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from fedbucket.learners.evaluation.figures import CalibrationBin, Evaluation
from fedbucket.learners.evaluation.presentation import INCLUDES_SITE
from fedbucket.learners.prediction.explanation import Explanation
from fedbucket.learners.prediction.table_model import TableModel
from fedbucket.learners.results.exhibits import CI
from fedbucket.learners.results.names import Names, name_level
from fedbucket.learners.results.rounding import (
    describe_count,
    format_percent,
    format_ratio,
    format_share,
    format_significant,
)
from fedbucket.learners.results.study import Answer
from fedbucket.wording import SPACE


class Risk(NamedTuple):
    """The probability of one outcome, for the case and on average; the latter is None if it is not known."""

    outcome: str
    own: float
    average: float | None


class Driver(NamedTuple):
    """One term of an additive prediction.

    Attributes:
        figures: its effect as text, once or for each class.
        bar: its first effect over the largest of all terms, from −1 to 1.
    """

    inputs: tuple[tuple[str, str], ...]
    figures: tuple[str, ...]
    bar: float


@dataclass(frozen=True)
class CaseResult:
    """What the page of one case shows.

    Attributes:
        risks: one for two classes or a horizon, one per class for more, and none for a value or a hazard ratio.
        explanation: None unless the model is additive.
    """

    answer: Answer
    risks: tuple[Risk, ...]
    explanation: Explanation | None
    drivers: tuple[Driver, ...]


def present_case(
    model: TableModel, names: Names, case: Mapping[str, str], outputs: list[float], explanation: Explanation | None
) -> CaseResult:
    """Return the result for a row of `TableModel.score_block`, whose typed cells are in `case`."""
    if any(map(math.isnan, outputs)):
        return CaseResult(Answer("This case has ", "no prediction", ": a value must be above 0."), (), None, ())
    risks = tuple(_list_risks(model, names, outputs))
    drivers = tuple(_list_drivers(explanation, names, case)) if explanation else ()
    if risks:
        answer = _state_risk(risks)
    else:
        answer = _state_value(model, names, outputs[0])
    return CaseResult(answer, risks, explanation, drivers)


def describe_outcome(model: TableModel, names: Names) -> str:
    """Return what a model predicts, such as "readmitted = yes"."""
    level = model.outcome_class
    if level is None:
        return names.phrase(model.table.target)
    return names.condition(model.table.target, level)


def describe_trust(model: TableModel, names: Names, result: CaseResult | None) -> dict[str, list[str]]:
    """Return what the model's own evaluation says, by heading."""
    evaluation = model.evaluation
    if not isinstance(evaluation, Evaluation) or evaluation.withheld:
        return {"Tested on": ["No held-out rows, so its accuracy is not known. A validation study measures it."]}
    sections = {}
    if result is not None and len(result.risks) == 1:
        sections["Calibration"] = [_describe_calibration(evaluation, result.risks[0].own)]
    if "auc" in evaluation.metrics:
        auc = format_ratio(evaluation.metrics["auc"], CI)
        sections["Discrimination"] = [f"AUC {auc}, where 0.5 is guessing and 1 is perfect."]
    if "r2" in evaluation.metrics:
        sections["Explained"] = [f"r² {format_ratio(evaluation.metrics['r2'], CI)}, where 1 is perfect."]
    for heading in sections.keys() & {"Discrimination", "Explained"} if model.sites else ():
        sections[heading].append(INCLUDES_SITE)
    if evaluation.row_count is not None:
        rows = describe_count(evaluation.row_count, f"held-out {names.nouns}")
        sections["Tested on"] = [f"{rows[0].upper()}{rows[1:]} of the sites that fitted it."]
    return sections


def _list_risks(model: TableModel, names: Names, outputs: list[float]) -> Iterator[Risk]:
    averages = model.averages or (None,) * len(outputs)
    if model.prediction_name == "risk":
        yield Risk(describe_outcome(model, names), outputs[0], averages[0])
    for level, own, average in zip(model.classes, outputs, averages, strict=False):
        if model.outcome_class in (None, level):
            yield Risk(names.condition(model.table.target, level), own, average)


def _state_risk(risks: tuple[Risk, ...]) -> Answer:
    risk = max(risks, key=lambda each: each.own)
    if len(risks) == 1:
        what = "estimated risk is"
    else:
        what = f"highest probability, that of {risk.outcome}, is"
    if risk.average is None:
        comparison = "."
    else:
        comparison = f", against an average of {format_percent(risk.average)}."
    return Answer(f"This case’s {what} ", format_percent(risk.own), comparison)


def _state_value(model: TableModel, names: Names, value: float) -> Answer:
    if model.prediction_name == "hazard_ratio":
        rest = " that of a case with typical numbers and reference levels. Give a horizon for a risk."
        return Answer("This case’s hazard is ", f"{format_significant(value)} times", rest)
    target = model.table.target
    unit = f"{SPACE}{names.unit(target)}" if names.unit(target) else ""
    if model.averages:
        comparison = f", against an average of {format_significant(model.averages[0])}."
    else:
        comparison = "."
    return Answer(f"The predicted {names.phrase(target)} is ", format_significant(value) + unit, comparison)


def _list_drivers(explanation: Explanation, names: Names, case: Mapping[str, str]) -> Iterator[Driver]:
    terms = sorted(explanation.terms.items(), key=lambda term: -max(map(abs, term[1])))
    largest = max((abs(effects[0]) for _, effects in terms), default=0.0)
    for columns, effects in terms:
        inputs = tuple((names.label(name), _format_cell(names, name, case[name])) for name in columns)
        figures = tuple(_format_effect(effect, explanation) for effect in effects)
        yield Driver(inputs or (("Site", "ours"),), figures, effects[0] / largest if largest else 0.0)


def _format_cell(names: Names, column: str, cell: str) -> str:
    if not cell:
        return "not known"
    unit = names.unit(column)
    if unit:
        return f"{cell}{SPACE}{unit}"
    return name_level(cell)


def _format_effect(effect: float, explanation: Explanation) -> str:
    if explanation.scale == "value":
        return ("+" if effect > 0 else "") + format_significant(effect)
    factor = math.exp(min(effect, 700.0))
    if 0.1 <= factor < 100:
        return f"×{SPACE}{factor:.2f}"
    return f"×{SPACE}{format_significant(factor, 2)}"


def _describe_calibration(evaluation: Evaluation, risk: float) -> str:
    group = next((each for each in evaluation.calibration if _holds(each, risk)), None)
    if group is None:
        return "Too few held-out rows had such a risk to check it."
    observed = format_share(group.observed_share, CI)
    return f"In this case’s risk group, the model expected {format_percent(group.predicted)}, and {observed} had it."


def _holds(group: CalibrationBin, risk: float) -> bool:
    low = group.predicted_from
    high = group.predicted_below
    return low is not None and high is not None and low <= risk <= high
