"""Find the sites that are missing from each figure of a regression."""

from typing import NamedTuple

from fedbucket.protocol.absences import MissingSites
from fedbucket.protocol.model_file import TableModelFile
from fedbucket.protocol.sums import FIT
from fedbucket.table_models.regression.state import RegressionState
from fedbucket.table_models.sums.row_flow import FLOW, FlowState


class Attendance(NamedTuple):
    """The sites that each figure lacks; None if it has all.

    Attributes:
        fit: for the coefficients. An exact fit's are those of its last round, and a private fit's of all its rounds.
        rows: for the counts of rows, from the last fitting round.
        outcomes: for the count of cases or events. A private fit makes it in a round of its own, before the others.
        curves: for the survival curves, from one round.
    """

    fit: MissingSites | None = None
    rows: MissingSites | None = None
    outcomes: MissingSites | None = None
    curves: MissingSites | None = None


def read_attendance(file: TableModelFile) -> Attendance:
    """Return the sites that are missing from the figures of a model file."""
    table = file.table
    has_counted_all = FLOW in file.state and FlowState(file.state).coverage == 1
    last_round = None if has_counted_all else file.find_missing(FIT)
    if table.has_only_curves:
        return Attendance(fit=last_round, rows=last_round, outcomes=last_round, curves=last_round)
    curves = file.find_missing("curves") if table.survival else None
    if not RegressionState(file.state).is_noised:
        return Attendance(fit=last_round, rows=last_round, outcomes=last_round, curves=curves)
    outcomes = file.find_missing("gram" if table.regression.version == 1 else "totals")
    return Attendance(fit=file.absences.find_missing_from_fit(), rows=last_round, outcomes=outcomes, curves=curves)
