"""Count the rows or persons that a study leaves out, by reason, while a site reads its table."""

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.settings import Table
from fedbucket.tables.formats.reading import Block
from fedbucket.tables.rows.encoding import has_target, is_included
from fedbucket.tables.rows.parsing import ParsedCells


class LeftOut(NamedTuple):
    """The numbers of rows, or of persons, that are neither trained on nor held out.

    Each row is counted under the first reason that applies.

    Attributes:
        malformed: the reader skipped the line.
        excluded: the row does not meet the inclusion criteria.
        without_person: the study has a person column, and the row has no identifier in it.
        without_outcome: the row has no usable target.
    """

    malformed: int = 0
    excluded: int = 0
    without_person: int = 0
    without_outcome: int = 0


# A row's status is the position of its reason in `LeftOut`, so a larger status means that it passed more checks.
# No row has the status 0, `malformed`, because a skipped line never becomes a row.
_EXCLUDED = 1
_WITHOUT_PERSON = 2
_WITHOUT_OUTCOME = 3
USED = 4


def count_left_out(statuses: NDArray[np.int64]) -> LeftOut:
    """Return the count of each reason among `statuses`, which have the values that `find_statuses` returns."""
    counts = np.bincount(statuses, minlength=USED)
    counts_by_reason = counts[:USED]  # every status below `USED` is a reason
    return LeftOut(*counts_by_reason.tolist())


def find_statuses(table: Table, block: Block) -> NDArray[np.int64]:
    """Return each row's status: `USED`, or the position in `LeftOut` of the reason why the row is left out."""
    # The reasons are assigned from last to first, so that the first one that applies remains.
    statuses = np.where(has_target(table, block), USED, _WITHOUT_OUTCOME)
    identifiers = block[table.person] if table.person else None
    if isinstance(identifiers, ParsedCells):  # true whenever the study has a person column
        statuses[identifiers.missing] = _WITHOUT_PERSON
    statuses[~is_included(table, block)] = _EXCLUDED
    return statuses


class LeftOutCounter:
    """Counts the rows that are left out or, with `per_person`, the persons whose rows are all left out.

    A person is counted under the reason of their row that passed the most checks. With `per_person`, rows without an
    identifier are not counted, because any number of them may belong to one person.
    """

    def __init__(self, table: Table, per_person: bool) -> None:
        self._table = table
        self._per_person = per_person
        self._rows_by_status = np.zeros(USED + 1, np.int64)  # `USED` is the largest status
        self._status_by_person: dict[str, int] = {}

    def add(self, block: Block) -> None:
        """Add the next block of rows."""
        statuses = find_statuses(self._table, block)
        identifiers = block[self._table.person] if self._table.person else None
        self._rows_by_status += np.bincount(statuses, minlength=len(self._rows_by_status))
        if self._per_person and isinstance(identifiers, ParsedCells):
            self._record_persons(identifiers, statuses)

    def _record_persons(self, identifiers: ParsedCells, statuses: NDArray[np.int64]) -> None:
        """Keep the largest status of each person's rows so far."""
        best_statuses = np.zeros(len(identifiers.keys), np.int64)  # one per distinct identifier in the block
        is_identified = ~identifiers.missing  # a missing identifier keeps the status 0, and so is not recorded
        np.maximum.at(best_statuses, identifiers.key_indices[is_identified], statuses[is_identified])
        for person, status in zip(identifiers.keys, best_statuses.tolist(), strict=True):
            if status > self._status_by_person.get(person, 0):
                self._status_by_person[person] = status

    @property
    def rows(self) -> int:
        """The number of rows so far, whether used or not."""
        return int(self._rows_by_status.sum())

    def count(self, malformed: int) -> LeftOut:
        """Return the counts so far. `malformed` is the number of lines that the reader skipped."""
        if self._per_person:  # a skipped line has no known person, so `malformed` is not counted
            return count_left_out(np.fromiter(self._status_by_person.values(), np.int64))
        rows = self._rows_by_status.tolist()
        return LeftOut(malformed, rows[_EXCLUDED], rows[_WITHOUT_PERSON], rows[_WITHOUT_OUTCOME])
