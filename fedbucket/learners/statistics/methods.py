"""Select the learner of a statistics study."""

from fedbucket.learners.statistics.counter import HistogramLearner
from fedbucket.learners.statistics.exact import ExactStatisticsLearner
from fedbucket.learners.statistics.learner import StatisticsLearner
from fedbucket.learners.sums.learner import StudyParameters
from fedbucket.learners.superseded.fixed_histograms import bins
from fedbucket.protocol.settings import Table
from fedbucket.tables.rows.encoding import Floats


def choose_learner(study: StudyParameters) -> HistogramLearner:
    """Return the exact learner for a study without differential privacy, and otherwise `StatisticsLearner`.

    `table.method` is a version number. Studies of version 1 use `StatisticsLearner` even without privacy.
    """
    is_exact = not study.is_private and study.table.method > 1
    if is_exact:
        return ExactStatisticsLearner(study)
    return StatisticsLearner(study)


def split_fixed_bins(table: Table, counts: Floats) -> dict[str, tuple[Floats, Floats]]:
    """Split the vector that the superseded `task = "statistics"` releases into each column's bin edges and counts."""
    histograms = {}
    for name, layout in bins(table).items():
        column_counts = counts[layout.start : layout.start + layout.size]
        histograms[name] = (layout.edges, column_counts)
    return histograms
