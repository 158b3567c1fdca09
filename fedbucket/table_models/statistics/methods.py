"""Select the learner of a statistics study."""

from fedbucket.table_models.statistics.counter import HistogramLearner
from fedbucket.table_models.statistics.exact import ExactStatisticsLearner
from fedbucket.table_models.statistics.learner import StatisticsLearner
from fedbucket.table_models.sums.learner import StudyParameters


def choose_learner(study: StudyParameters) -> HistogramLearner:
    """Return the exact learner for a study without differential privacy, and otherwise `StatisticsLearner`.

    A stored study with `table.method = 1` has the tensors of `StatisticsLearner` even without privacy.
    """
    is_exact = not study.is_private and study.table.method > 1
    if is_exact:
        return ExactStatisticsLearner(study)
    return StatisticsLearner(study)
