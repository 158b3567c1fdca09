"""How often a baseline table withholds a column that one site has in another unit, and how often a sound column.

    python -m benchmarks.tables.other_units --seed 1 --tables 150 [--json OUT]

Up to five numeric columns of a random public table are described together, in memory. In some studies, a random share
of the rows has all values multiplied by a factor. A private study has ε = 1 per row (δ = 1e-5) and three sites.
A *narrow* column is positive, as most measurements are, and its 95th percentile is below five times its 5th.
"""

from collections import defaultdict
from collections.abc import Iterator
from itertools import islice, product
from pathlib import Path

import click
import numpy as np
import pandas as pd

from benchmarks.printing import publish
from benchmarks.tables.regression import total_noise
from benchmarks.tables.sweep.draws import draw_analysis, is_number, list_tables
from fedbucket.protocol.settings import Table, validate
from fedbucket.protocol.settings.current_methods import with_current_table
from fedbucket.table_models.statistics.methods import choose_learner
from fedbucket.table_models.statistics.other_units import find_other_units
from fedbucket.table_models.sums.learner import StudyParameters, run_in_memory
from fedbucket.tables.checks.number_profile import MAX_SCALE_POINTS
from fedbucket.tables.rows.columns import Columns, Split

_COLUMNS = 5
_NARROW_RATIO = 5
_CHANGES = ((0.0, 1), (1 / 3, 10), (1 / 3, 100), (0.03, 100))  # a site's share of the rows, and its factor
_NOISES = {"exact": 0.0, "private": total_noise(1.0, masked=True, clients=3)}


def list_frames(seed: int) -> Iterator[pd.DataFrame]:
    """Yield the measurements of each public table that has any."""
    for name in list_tables(seed):
        draw = draw_analysis(name, seed)
        if draw is None:
            continue
        frame = pd.concat(draw.sites.values())
        numbers = [
            column for column in frame if is_number(frame[column]) and frame[column].nunique() > MAX_SCALE_POINTS
        ]
        if numbers:
            yield frame[numbers[:_COLUMNS]].astype(float).add_prefix(f"{name}: ")


def find_withheld(frame: pd.DataFrame, noise_sd: float, generator: np.random.Generator) -> set[str]:
    """Return the columns that a baseline table of these rows withholds for another unit."""
    columns = {name: {"kind": "numeric"} for name in frame}
    content = {"model": "statistics", "task": "regression", "target": frame.columns[0], "columns": columns}
    section = with_current_table(content | {"baseline": {}}, is_private=noise_sd > 0)
    learner = choose_learner(StudyParameters(validate(Table, section, "the benchmark"), 1, len(frame), noise_sd))
    rows = Columns({name: frame[name].to_numpy() for name in frame}, weights=np.ones(len(frame)))
    state = run_in_memory(learner, Split(rows, rows.take(slice(0))), generator.standard_normal if noise_sd else None)
    return find_other_units(learner, state)


def _is_narrow(column: pd.Series) -> bool:
    low, high = column.quantile([0.05, 0.95])
    return bool(high < _NARROW_RATIO * low and low > 0)


@click.command()
@click.option("--seed", default=1, show_default=True)
@click.option("--tables", default=150, show_default=True)
@click.option("--json", "out", type=click.Path(path_type=Path))
def main(seed: int, tables: int, out: Path | None) -> None:
    """Print the sound columns that are withheld, and for each change the number of withheld columns."""
    generator = np.random.default_rng(seed)
    frames = list(islice(list_frames(seed), tables))
    withheld = defaultdict[str, list[str]](list)
    for frame, (share, factor), (mode, noise_sd) in product(frames, _CHANGES, _NOISES.items()):
        factors = np.where(generator.random(len(frame)) < share, factor, 1)
        change = f"{share:.0%} of the rows × {factor}" if share else "unchanged"
        withheld[f"{mode}, {change}"] += find_withheld(frame.mul(factors, axis=0), noise_sd, generator)
    narrow = {name for frame in frames for name in frame if _is_narrow(frame[name])}
    figures: dict[str, object] = {"columns": sum(frame.shape[1] for frame in frames), "narrow columns": len(narrow)}
    for label, names in withheld.items():
        counts = {"all": len(names), "narrow": len(narrow.intersection(names))}
        figures[label] = names if label.endswith("unchanged") else counts
    publish(figures, out)


if __name__ == "__main__":
    main()
