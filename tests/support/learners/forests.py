"""Generated rows with interactions, missing values and categories, and boosted trees fitted on them in memory."""

import numpy as np

from fedbucket.protocol.sums import Total
from fedbucket.table_models.sums.learner import StudyParameters
from fedbucket.table_models.trees.learner import TreesLearner
from fedbucket.table_models.trees.model import BoostedTrees
from fedbucket.tables.rows.columns import Split
from tests.support.data.tables import NUMERIC, columns_of, table_of

INPUTS = {"a": NUMERIC, "b": NUMERIC, "ward": {"kind": "category", "levels": list("pqrst")}}


def tree_table(classes=2, inputs=INPUTS, **more):
    return table_of(inputs, classes, model="trees", **more)


def generate(count, classes=2, seed=0):
    """Return rows whose target depends on interactions of the inputs, and on whether `b` is missing.

    With `classes=0`, the target is numeric.
    """
    random = np.random.default_rng(seed)
    a = random.normal(size=count)
    b = random.lognormal(10, 1, count).round()
    ward = random.integers(6, size=count)  # code 5 is none of the five declared levels
    is_missing = random.random(count) < 0.15
    b_factor = np.where(is_missing, 2, np.sign(np.log(b) - 10))  # 1 above the median of b, and -1 below it
    is_odd_ward = ward % 2 == 1
    ward_effect = np.where(is_odd_ward & (a > 0.5), 2, 0)
    signal = 2 * np.sign(a) * b_factor + ward_effect
    noisy = signal + random.normal(size=count)
    if classes:
        class_boundaries = np.linspace(-3, 3, classes + 1)[1:-1]
        y = np.searchsorted(class_boundaries, noisy)
    else:
        y = 1e6 + 1000 * noisy
    return columns_of(a=a, b=np.where(is_missing, np.nan, b), ward=ward, y=y)


def fit(table, sites, rounds=8, held_out=None, absent=lambda round_: ()):
    """Fit boosted trees without noise, and return the model and the final state.

    Args:
        sites, held_out: each site's training rows and held-out rows.
        absent: given a round, returns the indices of the sites that miss it.
    """
    learner = TreesLearner(StudyParameters(table, rounds, rows=sum(map(len, sites)), noise_sd=0.0))
    if not held_out:
        no_rows = sites[0].take(slice(0))
        held_out = [no_rows] * len(sites)
    splits = [Split(training, evaluation) for training, evaluation in zip(sites, held_out, strict=True)]

    state = learner.initial_state()
    for round_ in range(len(learner.plan)):
        sums = [
            learner.row_sum(round_, state, split) for site, split in enumerate(splits) if site not in absent(round_)
        ]
        total = Total(sum(sums), noise_sd=0.0) if sums else None  # None tells the learner that the round was void
        state = learner.advance(round_, state, total)
    return BoostedTrees.from_state(table, learner.schedule, state), state
