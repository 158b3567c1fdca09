"""Scoring a table file into CSV, block by block."""

import csv
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TextIO

import numpy as np

from fedbucket.learners.prediction.input_check import InputCheck
from fedbucket.learners.prediction.site_column import find_client, find_file_column
from fedbucket.learners.prediction.table_model import TableModel
from fedbucket.learners.results.made_up import MARK_COLUMN
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.visible import escape_formulas
from fedbucket.tables.formats.reading import Block
from fedbucket.tables.formats.sources import with_reading
from fedbucket.tables.rows.encoding import Floats
from fedbucket.tables.rows.parsing import read_blocks_to_score


class _LineFeedStream:
    """A stream that replaces the CRLF at the end of each CSV row by LF.

    Setting the writer's `lineterminator` to LF would not do: the writer would then leave a CR within a cell unquoted,
    and a reader would start a new row there.
    """

    def __init__(self, out: TextIO) -> None:
        self._out = out

    def write(self, row: str) -> int:
        return self._out.write(row.removesuffix("\r\n") + "\n")


def write_predictions(
    model: TableModel, path: str | Path, keep: Sequence[str], out: TextIO, is_one_site: bool = False
) -> InputCheck:
    """Write one CSV row per row of the table at `path`, and return the counts of its unusable cells.

    A line without any readable input, such as a note, keeps its row, and gets no prediction.

    Args:
        keep: columns of the table to copy in front of the predictions.
        is_one_site: whether the user has named the site of all rows. Otherwise a column of the table may name them.

    Raises:
        TaskError: the file is not a table, or lacks a column.
    """
    # Most models change nothing here. For a folder of images, an encoder model adds the images' paths to `keep`.
    model, path, keep = model.prepare_scoring(with_reading(path, model.reading_version), keep)
    keep = list(dict.fromkeys(keep))
    names = [model.prediction_name, *(f"probability_{name}" for name in model.classes)]
    if model.table.made_up:
        names.append(MARK_COLUMN)
    clashing = [name for name in keep if name in names]
    if clashing:
        raise TaskError(f"cannot keep {clashing[0]!r}: the output has a column of that name. Rename it in {path}")

    writer = csv.writer(_LineFeedStream(out))
    check = model.start_input_check()
    writer.writerow(escape_formulas([*keep, *names]))
    for outputs, inputs, kept_columns in _score_blocks(model, path, keep, check, is_one_site):
        columns = [escape_formulas(kept_columns[name]) for name in keep]
        if model.table.encoder:  # a row that could not be embedded gets empty cells instead of "nan"
            is_blank = np.isnan(outputs).any(axis=1)
        else:
            is_blank = check.find_blank_rows(inputs)
        if model.classes:
            columns.append(escape_formulas(np.where(is_blank, "", model.decide(outputs))))
        output_cells = outputs.astype(object)
        output_cells[is_blank] = ""
        columns += output_cells.T.tolist()
        if model.table.made_up:
            columns.append([True] * len(outputs))
        writer.writerows(zip(*columns, strict=True))
    return check


def _score_blocks(
    model: TableModel, path: str | Path, keep: Sequence[str], check: InputCheck, is_one_site: bool
) -> Iterator[tuple[Floats, Block, Block]]:
    """Yield each block's outputs, shape (n, classes) or (n, 1), its inputs, and the columns `keep` as written."""
    site_column = find_file_column(path, model.table, model.sites)
    verbatim = list(dict.fromkeys([*keep, site_column])) if site_column else keep
    for block, written in read_blocks_to_score(path, model.table, verbatim):
        if site_column and not is_one_site:
            yield model.score_by_site(block, check, site_column, written[site_column]), block, written
            continue
        if site_column and {find_client(cell, model.sites) for cell in set(written[site_column])} - {None, model.site}:
            check.add_overruled_sites(site_column, model.site or "the average site")
        yield model.score_block(block, check), block, written
