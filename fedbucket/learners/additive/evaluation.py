"""The additive model's quality on held-out rows, read from the sums of its evaluation rounds."""

from fedbucket.exchange.notices import Notice, list_warning_texts
from fedbucket.exchange.settings import Table
from fedbucket.learners.additive.methods import read_figures
from fedbucket.learners.additive.newton import CONVERGED
from fedbucket.learners.additive.reliability import warn_of_distortion
from fedbucket.learners.evaluation.figures import TOO_FEW, CalibrationBin, Evaluation
from fedbucket.learners.evaluation.presentation import NO_BETTER_THAN_CONSTANT
from fedbucket.learners.sums.learner import State
from fedbucket.results.intervals import Estimate

__all__ = ["CalibrationBin", "Estimate", "Evaluation", "list_notices", "list_warnings", "read_evaluation"]

_TOO_FEW = "too few held-out rows to evaluate the model under this noise"
_USEFUL = 0.2  # above the AUC or r² of a constant: a model that may be so good is not called no better


def read_evaluation(table: Table, state: State) -> Evaluation:
    """Return the evaluation in a global model of the additive learner."""
    if not state["evaluation.completed"][0] or not state["model.fitted_rounds"][0]:
        return Evaluation(withheld="the model has not been evaluated on held-out rows")
    evaluation = read_figures(table, state)
    return evaluation.model_copy(update={"withheld": _TOO_FEW}) if evaluation.withheld == TOO_FEW else evaluation


def list_notices(table: Table, state: State) -> list[Notice]:
    """Return what a user must know before relying on a fitted model."""
    found, metrics = warn_of_distortion(table, state), read_evaluation(table, state).metrics
    if state["model.remaining"][0] > CONVERGED:
        found.append(
            Notice(
                "not-converged",
                "The model has not converged: its last step was still large.",
                remedy="Use more rounds.",
            )
        )
    name, constant = ("auc", 0.5) if table.classes else ("r2", 0.0)
    if name in metrics and metrics[name].ends[0] <= constant:
        if metrics[name].ends[1] < constant + _USEFUL:
            found.append(NO_BETTER_THAN_CONSTANT)
        else:
            found.append(
                Notice(
                    "imprecise-evaluation",
                    "The evaluation is too imprecise to tell this model from a constant, or from a good one.",
                )
            )
    return found


def list_warnings(table: Table, state: State) -> list[str]:
    """Return the texts of `list_notices`."""
    return list_warning_texts(list_notices(table, state))
