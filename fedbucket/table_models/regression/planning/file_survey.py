"""Survey the sites' files for a proposed regression: event codes, a time grid, and remarks on the inputs."""

from collections import Counter
from collections.abc import Iterable, Mapping
from itertools import chain, islice

import numpy as np

from fedbucket.protocol.errors import RequestError, TaskError
from fedbucket.protocol.settings import Category, Date, Numeric, Table
from fedbucket.table_models.regression.design import Design
from fedbucket.table_models.regression.planning.time_grid import FOLLOW_UP_QUANTILE, build_coarse_grid, round_down_time
from fedbucket.tables.blocks.tally import find_quantiles
from fedbucket.tables.formats.cells import cell_to_level, cell_to_number, is_absent
from fedbucket.tables.formats.sources import Source, read_raw
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.parsing import ParsedCells, parse_raw
from fedbucket.tables.schema.labelled_columns import without_non_answers
from fedbucket.tables.schema.lost_codes import describe_codes
from fedbucket.tables.schema.sites import Sites

_MAX_CODES = 12  # a numeric column with at most this many distinct integers may hold category codes
_MAX_SURVEYED_TEXTS = 10 * _MAX_CODES  # enough distinct texts per site to see whether there are too many codes
_MAX_LISTED_CODES = 8  # the maximum number of codes that an error lists
_MIN_FILLED_SHARE = 0.25  # a target that spans a smaller share of its bounds gets a remark


def is_flag(sites: Sites, name: str) -> bool:
    """Return whether a column holds only 0 and 1."""
    texts = chain.from_iterable(_count_cells(sites, name))
    return all(cell_to_number(text) in (0, 1) for text in texts)


def require_numbers(sites: Sites, name: str, expected: str, lowest: float = 0.0) -> None:
    """Raise TaskError unless each cell is a number of at least `lowest`. `expected` describes that in the error."""
    for file, source, cells in zip(sites.files, sites.sources, _count_cells(sites, name), strict=True):
        invalid = [text for text in cells if not cell_to_number(text) >= lowest]  # includes NaN
        example = invalid[0] if invalid else ""
        rows = sum(cells[text] for text in invalid)
        if sites.is_large and sites.is_sampled(name):  # `cells` is only a sample, so scan the whole file
            column = Numeric.model_validate(sites.describe_number(name))
            example, rows = _find_invalid(source, name, column, lowest)
        if rows and example in sites.list_label_texts(name):
            raise TaskError(
                f"{file}: expected {expected}, but {describe_codes({name: dict(sites.list_labels(name))})}. To read "
                "the points of a scale as numbers, draft the study from a codebook with its limits (--dictionary)"
            )
        if rows:
            raise TaskError(
                f"{file}: expected {expected} in {name!r}, got {example!r} ({rows} rows): correct these cells, or "
                "name a code for a missing value with --missing"
            )


def _find_invalid(source: Source, name: str, column: Numeric, lowest: float) -> tuple[str, int]:
    """Scan a whole table for cells that are not numbers of at least `lowest`; return the first, and their count."""
    example = ""
    rows = 0
    for block in read_raw(source, [name]):
        cells = parse_raw({name: column}, block, source.declared)[name]
        assert isinstance(cells, ParsedCells), "`parse_raw` parses every column"
        is_valid = cells.values >= lowest  # false for an unreadable cell, which is NaN
        invalid = np.flatnonzero(~is_valid & ~cells.missing)
        if len(invalid) and not rows:
            example = cells[invalid[0]]
        rows += len(invalid)
    return example, rows


def require_one_coding(sites: Sites, name: str, field: str) -> None:
    """Raise RequestError for `field` if the files code an outcome differently."""
    doubt = sites.describe_other_coding(name)
    if doubt:
        raise RequestError(field, f"{name!r} {doubt}")


def read_event_levels(sites: Sites, name: str) -> list[str]:
    """Return the two codes of an event column; raises RequestError if it has more or fewer."""
    texts = chain.from_iterable(_count_cells(sites, name))
    levels = without_non_answers(sorted({cell_to_level(text) for text in texts}), sites.list_label_texts(name))
    if len(levels) != 2:
        require_one_coding(sites, name, "event")
        codes = ", ".join(map(repr, levels[:_MAX_LISTED_CODES])) or "none"
        expected = f"two codes in {name!r}, one for an event and one for censoring"
        raise RequestError("event", f"expected {expected}, got {codes}: recode the column")
    return levels


def propose_grid(sites: Sites, time: str) -> list[float]:
    """Return a few round times that cover most of the follow-up."""
    cells = sum(_count_cells(sites, time), Counter[str]())
    if cells:
        times = [cell_to_number(text) for text in cells]
        (end,) = find_quantiles(times, list(cells.values()), [FOLLOW_UP_QUANTILE])
    else:
        end = 0.0
    if not end > 0:  # includes NaN
        raise RequestError("time", f"expected times above 0 in {time!r}, got none")
    return build_coarse_grid(round_down_time(end, unit=None))


def find_possible_codes(sites: Sites, table: Table) -> dict[str, list[float]]:
    """Return the distinct values of each numeric input that may be a category, because it has only a few integers."""
    codes = {}
    design = Design(table)
    plain_numeric_inputs = design.numbers.keys() & design.inputs.keys() & table.columns.keys()  # not log(COLUMN)
    for name in sorted(plain_numeric_inputs):
        numbers: set[float] = set()
        for cells in sites.values(name):
            numbers.update(map(cell_to_number, islice(cells, _MAX_SURVEYED_TEXTS)))
        values = sorted(filter(np.isfinite, numbers))
        # With only two values, a slope fits the same model as a category.
        has_few_values = 2 < len(values) <= _MAX_CODES
        if has_few_values and all(value.is_integer() for value in values):
            codes[name] = values
    return codes


def describe_incomplete_rows(table: Table, parts: Iterable[Columns]) -> dict[str, str]:
    """Return a remark on each input for which rows are left out; raises RequestError if too few rows remain."""
    design = Design(table)
    total_rows = 0
    complete_rows = 0
    missing = Counter[str]()
    not_positive = Counter[str]()
    columns = dict(design.inputs)
    if table.survival and table.survival.group:  # in a study of only curves, the group is no input
        columns[table.survival.group] = table.columns[table.survival.group]
    for rows in parts:
        total_rows += len(rows)
        complete_rows += len(design.complete_rows(rows))
        for name, column in columns.items():
            cells = rows.values[design.source(name)]
            if isinstance(column, Category):
                is_missing = cells == len(column.levels)  # the index of a missing or unlisted value
            else:
                is_missing = np.isnan(cells)
            missing[name] += int(np.count_nonzero(is_missing))
            not_positive[name] += int(np.count_nonzero(cells <= 0))  # reported only for an input log(COLUMN)

    remarks = _describe_left_out(design, columns, missing, not_positive)
    terms = len(design.terms)
    if complete_rows <= terms:
        causes = []
        for name, remark in remarks.items():
            first_clause, _, _ = remark.partition(",")  # such as "is missing or rare in 12 rows"
            causes.append(f"{name!r} {first_clause}")
        problem = f"expected more complete rows than the {terms} terms, got {complete_rows} of {total_rows}"
        raise RequestError("inputs", f"{problem}: choose fewer columns. {'; '.join(causes)}")
    return remarks


def _describe_left_out(
    design: Design, columns: Mapping[str, Numeric | Category | Date], missing: Counter[str], not_positive: Counter[str]
) -> dict[str, str]:
    """Return remarks by column, from the number of missing and of non-positive values in each input."""
    remarks = {}
    for name, column in columns.items():
        source = design.source(name)
        if missing[name]:
            if isinstance(column, Category):
                remedy = 'add the rare levels, or "" for empty cells, to its `levels`'
            else:
                remedy = 'set missing = "column"'
            remarks[source] = (
                f"is missing or rare in {missing[name]} rows, which are left out: {remedy}, or leave it out"
            )
        is_logarithm = source != name
        if is_logarithm and not_positive[name]:
            remark = f"is 0 or less in {not_positive[name]} rows, which have no logarithm and are left out"
            if source in remarks:
                remark = f"{remarks[source]}; it also {remark}"
            remarks[source] = remark
    return remarks


def describe_loose_bounds(table: Table, parts: Iterable[Columns]) -> dict[str, str]:
    """Return a remark on a numeric target whose values fill only a small part of its bounds."""
    target = table.columns[table.target]
    if not isinstance(target, Numeric) or target.range is None:
        return {}
    low, high = target.range
    extremes = []
    for rows in parts:
        if len(rows):
            values = rows.values[table.target]
            extremes += [values.min(), values.max()]
    if not extremes:
        return {}
    observed_span = np.ptp(extremes)
    if observed_span >= _MIN_FILLED_SHARE * (high - low):
        return {}
    remedy = "pass the tightest --bounds that you know without these files"
    return {table.target: f"fills under a quarter of its bounds, which can widen intervals several times: {remedy}"}


def _count_cells(sites: Sites, name: str) -> list[Counter[str]]:
    """Count each value of a column at each site, after normalising its spelling. Missing cells are not counted."""
    by_site = []
    for counts, standard_spelling in zip(sites.values(name), sites.standardise(name, is_target=False), strict=True):
        cells = Counter[str]()
        for text, rows in counts.items():
            if not is_absent(standard_spelling[text]):
                cells[standard_spelling[text]] += rows
        by_site.append(cells)
    return by_site
