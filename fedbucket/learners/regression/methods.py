"""Select the method that fits a regression study."""

from fedbucket.learners.regression.curves import CurveLearner
from fedbucket.learners.regression.exact import ExactLearner
from fedbucket.learners.regression.private_fit.clipped import ClippedLearner
from fedbucket.learners.sums.learner import StudyParameters, SumLearner
from fedbucket.learners.superseded.weighted_regression import PrivateLearner


def choose_method(study: StudyParameters) -> SumLearner:
    """Return the learner of a "glm" or "survival" study.

    The `version` in `[table.glm]` or `[table.survival]` selects the private method, so an older study keeps its method.
    """
    if study.table.has_only_curves:  # a survival study without inputs
        return CurveLearner(study)
    if not study.is_private:
        return ExactLearner(study)
    if study.table.regression.version == 1:
        return PrivateLearner(study)
    return ClippedLearner(study)
