"""Compare the clients' CPU time for boosted trees with scikit-learn's time on the pooled rows.

    python -m benchmarks.tables.trees [ROWS ...]

Both use one thread, and fit the same number of trees on generated rows with 20 numeric and 10 categorical columns.
"Warm" clients keep their parsed rows. "Cold" clients read their CSV file in every round, as after a cold start.
"""

import argparse
import csv
import time
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
from sklearn.ensemble import HistGradientBoostingClassifier
from threadpoolctl import threadpool_limits

from fedbucket.learners.sums.learner import StudyParameters
from fedbucket.learners.trees.kind import TreesKind
from fedbucket.protocol.sums import Total
from fedbucket.tables.rows.columns import join_columns, read_split
from fedbucket.tables.schema.proposal import propose

_SITES = 3
_NUMERIC_COLUMNS = 20
_CATEGORY_COLUMNS = 10


def write_sites(folder: Path, rows: int) -> list[Path]:
    """Write the sites' files. The target depends on single inputs and on two interactions."""
    random = np.random.default_rng(0)
    numbers = random.normal(size=(rows, _NUMERIC_COLUMNS)).round(3)
    category_codes = random.integers(8, size=(rows, _CATEGORY_COLUMNS))
    main_effects = numbers[:, :5].sum(axis=1)
    numeric_interaction = numbers[:, 5] * numbers[:, 6]
    category_interaction = (category_codes[:, 0] % 2) * numbers[:, 7]
    signal = main_effects + numeric_interaction + category_interaction
    labels = np.where(signal + random.logistic(size=rows) > 0, "yes", "no")
    header = [*(f"x{n}" for n in range(_NUMERIC_COLUMNS)), *(f"c{n}" for n in range(_CATEGORY_COLUMNS)), "target"]
    categories = np.array(list("abcdefgh"))[category_codes]
    cells = np.column_stack([numbers.astype(str), categories, labels])
    files = [folder / f"site-{site}.csv" for site in range(_SITES)]
    for site, path in enumerate(files):
        with path.open("w", newline="") as file:
            csv.writer(file).writerows([header, *cells[site::_SITES].tolist()])
    return files


def measure(files: list[Path]) -> tuple[float, float, float]:
    """Return the CPU seconds of all clients' sums, of reading their files in every round, and of scikit-learn."""
    table = propose(files, target="target", model="trees", person="").table  # "" means that no column names a person
    start = time.process_time()
    splits = [read_split(file, table) for file in files]
    read_seconds = time.process_time() - start

    rows = join_columns([split.training for split in splits])
    learner = TreesKind.make_learner(StudyParameters(table, TreesKind.default_rounds, len(rows), noise_sd=0.0))
    state = learner.initial_state()
    sum_seconds = 0.0
    for round_, planned in enumerate(learner.plan):
        start = time.process_time()
        total = sum((learner.row_sum(round_, state, split) for split in splits), np.zeros(planned.size))
        sum_seconds += time.process_time() - start
        state = learner.advance(round_, state, Total(total, noise_sd=0.0))

    inputs = np.column_stack([rows.values[name] for name in table.features])
    are_categories = [column.kind == "category" for column in table.features.values()]
    pooled_model = HistGradientBoostingClassifier(
        max_iter=learner.schedule.trees, early_stopping=False, categorical_features=are_categories
    )
    start = time.process_time()
    pooled_model.fit(inputs, rows.values[table.target])
    pooled_seconds = time.process_time() - start
    rounds = len(learner.plan)
    return sum_seconds, read_seconds * rounds, pooled_seconds


def main() -> None:
    """Print one line per number of rows."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rows", type=int, nargs="*", default=[30_000, 300_000])
    for rows in parser.parse_args().rows:
        with TemporaryDirectory() as folder, threadpool_limits(1):
            warm, reading, pooled = measure(write_sites(Path(folder), rows))
        cold = warm + reading
        times = f"warm {warm:.1f} s ({warm / pooled:.1f}×); cold {cold:.1f} s ({cold / pooled:.1f}×)"
        print(f"{rows} rows: pooled {pooled:.1f} s; {times}")


if __name__ == "__main__":
    main()
