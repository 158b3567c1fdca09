"""Decide which files a table of predictions may be written to."""

from collections.abc import Collection
from pathlib import Path

from fedbucket.files import OutputKind
from fedbucket.learners.results.made_up import MARK_COLUMN
from fedbucket.output_kinds import read_csv_header
from fedbucket.protocol.errors import OutputRefused

_PREDICTION_NAMES = ("prediction", "risk", "hazard_ratio")
_OTHER_FORMATS = {
    *(".xlsx", ".xlsm", ".xlsb", ".xls", ".ods", ".parquet", ".feather", ".sav", ".dta", ".sas7bdat", ".xpt"),
    *(".tsv", ".json", ".jsonl", ".html", ".docx", ".pdf", ".gz", ".bz2", ".xz", ".zip", ".safetensors"),
}


def require_csv_name(out: Path) -> None:
    """Raise OutputRefused if a file's suffix promises another format."""
    if out.suffix.lower() in _OTHER_FORMATS:
        raise OutputRefused(f"{out}: predictions are written as CSV, so name a file such as {out.with_suffix('.csv')}")


def earlier_predictions(keep: Collection[str], inputs: Collection[Path]) -> OutputKind:
    """Return the kind of the files that `write_predictions` writes.

    Args:
        keep: the columns that are copied. A table of data may end with a column "risk" too, but has other columns.
        inputs: files and folders that are never replaced, even if they hold predictions.
    """

    def includes(path: Path) -> bool:
        if any(_is_in(path, other) for other in inputs):
            return False
        header = [name for name in read_csv_header(path) if name != MARK_COLUMN]
        has_probabilities = False
        while header and header[-1].startswith("probability_"):
            has_probabilities = True
            header.pop()
        if not header or header.pop() not in _PREDICTION_NAMES:
            return False
        return has_probabilities or set(header) <= set(keep)

    return OutputKind("an earlier output of `predict` that nothing here reads", includes)


def _is_in(path: Path, other: Path) -> bool:
    return other.exists() and (path.samefile(other) or path.resolve().is_relative_to(other.resolve()))
