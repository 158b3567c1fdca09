"""The additive model's quality on held-out rows, read from the sums of its evaluation rounds."""

from fedbucket.learners.evaluation.figures import TOO_FEW, CalibrationBin, Evaluation
from fedbucket.learners.evaluation.risk_sums import read_risk_counts
from fedbucket.learners.results.intervals import Estimate
from fedbucket.learners.results.missing_numbers import warn_of_missing_numbers
from fedbucket.protocol.notices import Notice, list_warning_texts
from fedbucket.protocol.settings import Table
from fedbucket.protocol.settings.tables.models import NEWEST_SOLVER
from fedbucket.table_models.additive.amounts.amount_evaluation import CANNOT_PREDICT, warn_of_total
from fedbucket.table_models.additive.class_levels import hides_rarer_class
from fedbucket.table_models.additive.learned_inputs import measure_missing_numbers, warn_of_hidden_ranges
from fedbucket.table_models.additive.methods import read_figures
from fedbucket.table_models.additive.model import AdditiveModel
from fedbucket.table_models.additive.multiclass_newton import find_loss_increase
from fedbucket.table_models.additive.newton import CONVERGED
from fedbucket.table_models.additive.reliability import warn_of_distortion
from fedbucket.table_models.additive.state import AdditiveState, is_private
from fedbucket.table_models.evaluation.calibration_line import warn_of_slope
from fedbucket.table_models.evaluation.presentation import NO_BETTER_THAN_CONSTANT, describe_rescaling
from fedbucket.table_models.sums.learner import State

__all__ = ["CalibrationBin", "Estimate", "Evaluation", "list_notices", "list_warnings", "read_evaluation"]

_TOO_FEW_HELD_OUT = "too few held-out rows to evaluate the model under this noise"
_PERSONALIZE = "To recalibrate them, each site runs `fedbucket client personalize`."
_USEFUL_MARGIN = 0.2  # a model counts as useful if its AUC or r² exceeds that of a constant prediction by this much
_IMPRECISE_EVALUATION = Notice(
    "imprecise-evaluation",
    "The evaluation is too imprecise to tell this model from a constant, or from a good one.",
)
_TOO_FEW_EVENTS = Notice(
    "miscalibrated",
    CANNOT_PREDICT,
    "The rarer class is so small that the noise hides its total.",
    "Use more rows or a larger ε, or correct the model for one site with `fedbucket client personalize`.",
)


def read_evaluation(table: Table, state: State) -> Evaluation:
    """Return the evaluation in a global model of the additive learner."""
    fit = AdditiveState(state)
    if not fit.evaluation_completed or not fit.fitted_rounds:
        return Evaluation(withheld="the model has not been evaluated on held-out rows")
    evaluation = read_figures(table, state)
    if evaluation.withheld == TOO_FEW:
        return evaluation.model_copy(update={"withheld": _TOO_FEW_HELD_OUT})
    return evaluation


def list_notices(table: Table, state: State) -> list[Notice]:
    """Return the notices that a user must see before relying on a fitted model."""
    evaluation = read_evaluation(table, state)
    notices = [*warn_of_distortion(table, state), *_warn_of_convergence(table, state)]
    model = AdditiveModel.from_state(table, state)
    notices += warn_of_hidden_ranges(model, is_private(state))
    if is_private(state):
        notices += warn_of_missing_numbers(measure_missing_numbers(model))
    if table.has_log_link:
        notices += warn_of_total(table, state, evaluation)
    if hides_rarer_class(table, state):
        notices.append(_TOO_FEW_EVENTS)
    if table.classes:
        notices += _check_calibration(table, state, evaluation)
        notices += _compare_with_constant(evaluation.metrics.get("auc"), constant_score=0.5)
    else:
        notices += _compare_with_constant(evaluation.metrics.get("r2"), constant_score=0.0)
    return notices


def _check_calibration(table: Table, state: State, evaluation: Evaluation) -> list[Notice]:
    """Return a note if the model was rescaled, and otherwise a warning if its calibration slope is clearly off."""
    if evaluation.rescaled_by is not None:
        return [Notice("rescaled", describe_rescaling(evaluation.rescaled_by))]
    if evaluation.withheld or table.method == 1:  # that method stores other bins
        return []
    return warn_of_slope(read_risk_counts(state), _PERSONALIZE)


def _compare_with_constant(score: Estimate | None, constant_score: float) -> list[Notice]:
    """Warn if the model has a score that is not significantly better than that of a constant prediction."""
    if score is None:
        return []
    low, high = score.ends
    if low <= constant_score:
        may_be_useful = high >= constant_score + _USEFUL_MARGIN
        return [_IMPRECISE_EVALUATION if may_be_useful else NO_BETTER_THAN_CONSTANT]
    return []


def list_warnings(table: Table, state: State) -> list[str]:
    """Return the texts of the warnings and dangers in `list_notices`."""
    return list_warning_texts(list_notices(table, state))


def _warn_of_convergence(table: Table, state: State) -> list[Notice]:
    """Warn if the training loss has risen, or if the last step was still large."""
    increase = find_loss_increase(state)
    if increase is not None:
        earlier_loss, last_loss = increase
        detail = f"Its log loss on the training rows rose from about {earlier_loss:.2f} to {last_loss:.2f}."
        remedy = "More rounds may not help. Check that no table changed during the study, or merge rare classes."
        return [Notice("not-converged", "The fit ended worse than it was in an earlier round.", detail, remedy)]
    # `remaining_loss` is the fall in loss per row that the last step predicted, and `CONVERGED` is its tolerance.
    if AdditiveState(state).remaining_loss <= CONVERGED:
        return []
    remedy = "Use more rounds."
    if is_private(state) and table.has_solver_choice and table.solver < NEWEST_SOLVER:
        remedy = "Its retired solver can diverge with many classes: run a new study."
    return [Notice("not-converged", "The model has not converged: its last step was still large.", remedy=remedy)]
