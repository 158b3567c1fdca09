"""Select the method that fits a regression study."""

from fedbucket.table_models.regression.curves import CurveLearner
from fedbucket.table_models.regression.exact import ExactLearner
from fedbucket.table_models.regression.private_fit.clipped import ClippedLearner
from fedbucket.table_models.retired.plans import plan_first_regression
from fedbucket.table_models.sums.learner import StudyParameters, SumLearner


def choose_method(study: StudyParameters) -> SumLearner:
    """Return the learner of a "glm" or "survival" study."""
    if study.table.has_only_curves:  # a survival study without inputs
        return CurveLearner(study)
    if not study.is_private:
        return ExactLearner(study)
    if study.table.regression.version == 1:
        return plan_first_regression(study)
    return ClippedLearner(study)
