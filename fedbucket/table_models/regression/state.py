"""Named access to the tensors in a global model of a regression. `status.model_tensors` creates them."""

from typing import NamedTuple

from fedbucket.learners.state_view import Scalar, StateView, TensorField
from fedbucket.table_models.sums.learner import FITTED_ROUNDS


class FitCounts(NamedTuple):
    """The tensor `model.counts`.

    Attributes:
        rows: the number of rows that the fit uses.
        responses: the sum of their responses, such as the events or positive cases.
        incomplete: the number of rows that are left out because an input is missing.
        persons: the number of persons, if the standard errors are clustered by person.
    """

    rows: float
    responses: float
    incomplete: float = 0.0
    persons: float = 0.0


class LastStep(NamedTuple):
    """The tensor `fit.last`, which describes the last accepted coefficients.

    Attributes:
        objective: their penalised log-likelihood.
        rows: the number of rows on which `objective` was computed; −1 if no later objective may be compared with it.
        size: the largest element, in absolute value, of the Newton step that started from them.
    """

    objective: float
    rows: float
    size: float


class RegressionState(StateView):
    """The tensors that all fitting methods share. Coefficients and their covariance refer to standardised inputs."""

    centres = TensorField("design.centres")  # one per numeric input, in the order of `Design.numbers`
    scales = TensorField("design.scales")
    # `design.target` holds [centre, scale]. Only the Gaussian family standardises its target.
    target_centre = Scalar("design.target", 0)
    target_scale = Scalar("design.target", 1)

    coefficients = TensorField("model.coefficients")  # (terms,), the intercept first
    covariance = TensorField("model.covariance")  # (terms, terms)
    status = Scalar("model.status")  # a `FitStatus`
    flagged = TensorField("model.flagged")  # (terms,): 1 for a term that makes the fit fail, such as a collinear one
    fitted_rounds = Scalar(FITTED_ROUNDS)
    is_noised = Scalar("model.is_noised")

    # From `regression.version` 2 on.
    withheld = TensorField("model.withheld")  # (terms,): a `Withheld` code, which says why a term has no interval
    goodness = TensorField("model.goodness")  # an exact fit's log-likelihood, deviance and Pearson's χ²

    # Survival models.
    log_hazards = TensorField("model.log_hazards")  # (intervals,): a private fit's log baseline hazard
    curve_counts = TensorField("curves.counts")  # the total of `LifeTable.sum_rows`
    curve_noise_sd = Scalar("curves.noise_sd")

    @property
    def counts(self) -> FitCounts:
        return FitCounts(*self.tensors["model.counts"])


class ExactState(RegressionState):
    """The state of a fit without noise."""

    accepted_coefficients = TensorField("fit.accepted")  # the coefficients with the best likelihood so far
    inverse_information = TensorField("fit.inverse")  # (terms, terms): of the last step; only if `corrects_leverage`
    is_centred = Scalar("fit.is_centred")  # 1 once the columns' means are known

    @property
    def last_step(self) -> LastStep:
        return LastStep(*self.tensors["fit.last"])
