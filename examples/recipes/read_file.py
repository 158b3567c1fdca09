"""Read a CSV file without guessing, so that one row cannot change how the others are read.

    dataset = read_with_pandas("patients.csv")

Then drop the rows without a label. Private training ignores them, but they make the baselines and `evaluate` fail.

A quotation mark that is never closed still swallows the following lines. If your file has no quoted cells, add
`quoting=csv.QUOTE_NONE`.
"""

from pathlib import Path
from typing import TYPE_CHECKING

import pandas as pd

if TYPE_CHECKING:
    import polars as pl

COLUMNS = ["age", "weight", "smoker", "ward", "destination"]
WARDS = ["2", "3"]  # an agreed list; ward 1 is the reference
CLASSES = {"home": 0, "ward": 1, "icu": 2}


def read_with_pandas(path: str | Path) -> tuple[pd.DataFrame, pd.Series]:
    """Return the inputs and the labels. An unreadable cell is NaN."""
    # With usecols and index_col, an overlong line only loses its extra cells.
    text = pd.read_csv(path, dtype=str, usecols=COLUMNS, index_col=False, encoding_errors="replace")
    frame = pd.DataFrame()
    for name in ["age", "weight"]:
        with_points = text[name].str.replace(",", ".")  # only if the file has decimal commas
        frame[name] = pd.to_numeric(with_points, errors="coerce")
    frame["smoker"] = text["smoker"].str.lower().map({"true": 1, "false": 0})
    for ward in WARDS:
        frame[f"ward_{ward}"] = text["ward"] == ward
    labels = text["destination"].map(CLASSES)
    return frame.astype("float32"), labels.astype("float32")


def read_text_with_polars(path: str | Path) -> pl.DataFrame:
    """Return every cell as text. Convert numbers with `cast(pl.Float64, strict=False)`.

    By default, Polars guesses types from the first 100 rows, and crashes on a later cell of text.
    """
    import polars as pl  # so that the recipe for pandas runs without Polars

    return pl.read_csv(path, columns=COLUMNS, infer_schema=False, truncate_ragged_lines=True, encoding="utf8-lossy")
