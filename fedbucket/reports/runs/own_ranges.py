"""The ranges of a site's own rows, by which scoring checks the inputs for which a model knows no range.

An exact regression has only each input's mean and standard deviation. These ranges never leave the site.
"""

from contextlib import suppress
from pathlib import Path

import numpy as np

from fedbucket.client.data import client_source
from fedbucket.files import private_scratch
from fedbucket.learners.prediction.table_model import TableModel
from fedbucket.protocol.errors import FedbucketError
from fedbucket.reports.runs.client_buckets import read_client_for
from fedbucket.tables.blocks.streaming import stream_rows
from fedbucket.tables.formats.sources import with_reading


def measure_own_ranges(model: TableModel, client_file: Path) -> dict[str, tuple[float, float]]:
    """Return the ranges that a model lacks, from a site's table for that study; none if the table cannot be read."""
    skipped = {*model.known_ranges, model.table.exposure}
    extremes: dict[str, list[float]] = {name: [] for name in model.ranges if name not in skipped}
    if not extremes:
        return {}
    with suppress(FedbucketError, OSError):
        client = read_client_for(client_file, model.federation)
        with private_scratch(client.scratch) as scratch:
            source = with_reading(client_source(client_file.resolve().parent, client, scratch), model.reading_version)
            for rows in stream_rows(source, model.table):
                for name, found in extremes.items():
                    values = rows.values[name][np.isfinite(rows.values[name])]
                    found += [float(values.min()), float(values.max())] if len(values) else []
        return {name: (min(found), max(found)) for name, found in extremes.items() if len(set(found)) > 1}
    return {}
