"""The findings of `check_table` on a client's table, with the verdict and the notices that follow from them.

An *exact* study sends sums without noise. Each group of rows that it sums over, such as one ward, is a *cell*. A site's
`min_rows` sets the minimum size of a cell.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from fedbucket.learners.counted_rows import CountedRows
from fedbucket.protocol.notices import Notice, list_warning_texts
from fedbucket.protocol.privacy.statement import NOT_NOISED
from fedbucket.protocol.settings import FederationSettings, Table
from fedbucket.protocol.settings.tables.cohort import describe_criteria
from fedbucket.table_models.sums.table_sums import NO_USABLE_ROWS
from fedbucket.tables.checks.checking import Checked
from fedbucket.tables.checks.exclusions import warn_of_many_exclusions
from fedbucket.tables.checks.fitness import Fitness
from fedbucket.tables.detect.file_section import format_declaration
from fedbucket.wording import capitalize_first, join_first_few

# A table gets a warning above this multiple of the size that the member declared with `fedbucket join`. That size may
# count only the training rows, four fifths of all rows, so even an unchanged table can have 5/4 = 1.25 times as many.
_OUTGROWN_FACTOR = 1.5


@dataclass(frozen=True)
class TableFindings:
    """The findings on a client's table. They have no noise, so they must stay with the client.

    Attributes:
        fitness: how well the table matches the schema. `fitness.checked` has the table's counts as they were read.
        checked: the same counts, except that a held-out row that the evaluation cannot use counts as a training row.
        usable_rows: how many rows enter a sum; None if they were not counted.
        cells: the groups of rows that an exact study sums over. All rows come first, then the groups by rising size.
        declared: the number of rows or persons that the client has declared.
        as_declared: whether `declared` suits at least one count of the table, such as all rows or the training rows.
        unreadable_files: maps the path of each unreadable input file to the reason.
        row_dependence: a notice if the task lets one row affect other rows.
    """

    client: str
    settings: FederationSettings
    fitness: Fitness
    checked: Checked
    min_rows: int | None
    declared: int | None
    as_declared: bool
    notes: list[str]
    usable_rows: int | None = None
    unreadable_files: dict[str, str] = field(default_factory=dict)
    cells: list[CountedRows] = field(default_factory=list)
    input_notices: list[Notice] = field(default_factory=list)
    row_dependence: Notice | None = None

    @property
    def table(self) -> Table:
        """The agreed schema."""
        assert self.settings.table is not None, "only a table has a schema"
        return self.settings.table

    @property
    def invalid_columns(self) -> list[str]:
        """The columns in which most values do not match the schema."""
        return [name for name, column in self.checked.columns.items() if column.is_mostly_unfit(self.checked.rows)]

    @property
    def smallest_cell(self) -> CountedRows | None:
        """The smallest group of rows that an exact sum covers; None if all sums cover all rows."""
        if len(self.cells) < 2:
            return None
        return self.cells[1]  # cell 0 is all rows, and the groups follow by rising size

    @property
    def small_cells(self) -> list[CountedRows]:
        """The cells that violate `min_rows`, and so make the site refuse the study."""
        return [cell for cell in self.cells if cell.is_too_small(self.min_rows or 0)]

    @property
    def problems(self) -> list[str]:
        """Why the table must not be used as it is."""
        if not self.small_cells:
            return self.fitness.problems
        cells = join_first_few([str(cell) for cell in self.small_cells])
        return [*self.fitness.problems, f"nothing is sent, because min_rows = {self.min_rows} is not met by {cells}"]

    @property
    def summed_persons(self) -> int | None:
        """The number of persons in exact sums; None if no column identifies them."""
        if self.cells and self.cells[0].unit == "person":
            return self.cells[0].size
        return None

    @property
    def fits(self) -> bool:
        """Whether the client can take part in the study with this table.

        In a private study, a table fits even if no row is left to train on. Otherwise the parent could choose
        criteria that select one person, and learn from a refusal that this person is absent.
        """
        settings = self.settings
        fitness = self.fitness
        counts_as_read = fitness.checked
        is_private_check = fitness.warnings is not None  # set only by `judge_table`, the check for private studies
        if self.table.version == 1 and not is_private_check:
            # Schema version 1 encodes an unknown category as "other", so only other kinds of column can be unfit.
            is_unfit = any(self.table.columns[name].kind != "category" for name in self.invalid_columns)
        else:
            is_unfit = bool(fitness.problems)
        if is_unfit or counts_as_read.missing_columns or self.row_dependence or self.small_cells:
            return False
        # Some private studies refuse a table that has more training rows than were declared.
        if self.declared is not None and not settings.may_train_on(self.client, counts_as_read.trained):
            return False
        if counts_as_read.trained > 0 or is_private_check:
            return True
        # No row is left to train on, but a model that is fitted from sums can still send empty sums.
        if not settings.uses_sums:
            return False
        has_lines = counts_as_read.rows > 0 or counts_as_read.has_only_empty_lines
        return has_lines or settings.uses_dp  # with DP, even an empty table fits

    @property
    def epsilon_of_most_rows(self) -> float | None:
        """The ε of the largest group of rows that may be one person's, if ε protects one row."""
        guarantee = self.settings.guarantee
        # `indistinguishable` is the size of the largest group of identical rows that no identifier tells apart.
        # `people` maps each identifier column to the largest number of rows that share one of its values.
        most_rows = max([self.checked.indistinguishable, *self.checked.people.values()])
        if guarantee is None or guarantee.unit != "example" or not most_rows:
            return None
        return guarantee.epsilon_together(most_rows)

    @property
    def notices(self) -> list[Notice]:
        """The warnings that a person must see, but which are no reason to refuse the table."""
        notices = list(self.fitness.notices)
        notices += [_warn_of_duration(column) for column in self.checked.raw_durations]
        notices += self.input_notices

        incomplete_rows = 0
        if self.usable_rows is not None:
            incomplete_rows = max(self.checked.trained - self.usable_rows, 0)
        notices += warn_of_many_exclusions(self.table, [self.checked], incomplete_rows)
        if self._adds_no_rows():
            notices.append(NO_USABLE_ROWS)

        notices += _warn_of_growth(self)
        notices += _warn_of_crossed_cells(self)
        return notices

    def _adds_no_rows(self) -> bool:
        """Return whether no row enters a sum, or the table fits without any row to train on."""
        if self.usable_rows == 0:
            return True
        return self.fits and not self.checked.trained

    def to_json(self) -> dict[str, Any]:
        """Return the output of `check --json`."""
        guarantee = self.settings.guarantee
        proposed = self.fitness.proposed
        smallest = self.smallest_cell
        return {
            "client": self.client,
            "federation": self.settings.name,
            "fits": self.fits,
            **self.checked.model_dump(mode="json"),
            "inclusion_criteria": describe_criteria(self.table.include) or None,
            "copies": self.checked.copies,
            "indistinguishable": self.checked.indistinguishable,
            "usable_rows": self.usable_rows,
            "unreadable_files": self.unreadable_files,
            "rows_in_exact_sums": self.usable_rows if self.settings.sends_exact_sums else None,
            "persons_in_exact_sums": self.summed_persons,
            "smallest_cell": _format_cell(smallest) if smallest else None,
            "cells_below_min_rows": [str(cell) for cell in self.small_cells],
            "min_rows": self.min_rows,
            "declared": self.declared,
            "as_declared": self.as_declared,
            "unit": guarantee.unit if guarantee else None,
            "strange_columns": self.invalid_columns,
            "problems": self.fitness.problems,
            "warnings": list_warning_texts(self.notices),
            "notices": [notice.to_json() for notice in self.notices],
            "notes": self.notes,
            "proposed_file": format_declaration(proposed) if proposed else None,
            "rows_bear_on_each_other": str(self.row_dependence) if self.row_dependence else None,
            "warning": NOT_NOISED,
            "privacy": guarantee.in_words if guarantee else None,
            "epsilon": guarantee.epsilon if guarantee else None,
            "epsilon_of_most_rows": self.epsilon_of_most_rows,
        }


def count_units(checked: Checked, settings: FederationSettings) -> tuple[int, int]:
    """Return the numbers of training and held-out rows. If ε protects persons, return the training persons and 0."""
    if settings.protects_persons:
        return (checked.trained_persons or 0, 0)
    return (checked.trained, checked.held_out)


def _format_cell(cell: CountedRows) -> dict[str, Any]:
    return {"name": cell.name, "size": cell.size, "unit": cell.unit}


def _warn_of_duration(name: str) -> Notice:
    return Notice(
        "data-doubt",
        f"{name!r} holds durations, which this study does not read as days.",
        "From a Parquet file, they are read in the stored unit, such as nanoseconds.",
        'Export it as numbers in the agreed unit, or ask for a study with duration = "days" for this column.',
    )


def _warn_of_growth(findings: TableFindings) -> Iterator[Notice]:
    """Yield a notice if a member's table is larger than its study expects.

    This must not be a refusal: the parent chooses the expected size, and could use refusals to find the true size.
    """
    settings = findings.settings
    declared = findings.declared
    if settings.study is None or declared is None:  # only a consortium's study gets this notice
        return
    training_units, held_out_units = count_units(findings.checked, settings)
    size = training_units + held_out_units
    if settings.study.table is not None:  # the size was declared by `offer`, instead of `join`
        has_grown = size > declared
        command = f"offer client.toml --table {settings.study.table}"
    else:
        has_grown = not findings.as_declared and size > _OUTGROWN_FACTOR * declared
        command = "join"
    if has_grown:
        units = "persons" if settings.protects_persons else "rows"
        yield Notice(
            "outgrown-offer",
            "The table has outgrown its declared size, so the study may spend budget and give no result.",
            f"It has {size:,} {units}, and {declared:,} are declared.",
            f"Run `fedbucket {command}` again, and ask for a new study.",
        )


def _warn_of_crossed_cells(findings: TableFindings) -> Iterator[Notice]:
    """Warn of small *crossed* cells: the rows with one value within one group, such as the smokers in one ward.

    `min_rows` is not enforced for such cells (their `is_binding` is false), so their counts would be sent.
    """
    min_rows = findings.min_rows or 0
    small = [str(cell) for cell in findings.cells if not cell.is_binding and cell.size < min_rows]
    is_study_refused = bool(findings.small_cells)  # then no count is sent
    if small and not is_study_refused:
        yield Notice(
            "small-crossed-cell",
            "Some counts within groups are below min_rows, and would be sent.",
            f"{capitalize_first(join_first_few(small))}.",
            "Ask for differential privacy or merged levels if these could identify someone.",
        )
