"""Forecast whether the noise will hide a private prediction model's AUC or r², before the budget is spent.

The constants are the sizes at which about half of the studies on the benchmark's tables got that score. They count
held-out rows per standard deviation of the noise in a total that spends the whole budget.
"""

import math

from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import FederationSettings, Table
from fedbucket.table_models.sums.learner import study_of
from fedbucket.tables.rows.holdout import HELD_OUT

_ROWS_OF_CLASS = 10.5  # times √classes, since a row is counted once per class
_ROWS_FOR_R2 = 280
_ROWS_FOR_R2_OF_AMOUNTS = 550  # the predicted and observed totals take half of the evaluation's budget
_MARGIN = 1.5  # a remedy names this multiple of the rows, with which most studies get their score


def warn_of_no_score(settings: FederationSettings, class_share: float | None) -> tuple[Notice, ...]:
    """Return a warning if the study will probably withhold its AUC or r².

    Args:
        class_share: the share of the rows in the rarer of two classes, or in the median of more. None assumes equal
            classes, which is the best case.
    """
    study = study_of(settings)
    table = study.table
    if not study.is_private or not table.holds_out_rows:
        return ()
    held_out_rows = study.rows / (HELD_OUT - 1)  # the declared rows are those to train on
    needed_rows = study.noise_sd * _count_rows_per_noise(table, class_share)
    if held_out_rows >= needed_rows:
        return ()
    unit = "persons" if settings.protects_persons else "rows"
    score = "AUC" if table.classes else "r²"
    total_rows = float(f"{_MARGIN * HELD_OUT * needed_rows:.2g}")
    return (
        Notice(
            "no-evaluation",
            f"The study will probably get no {score}, because too few {unit} are held out for this noise.",
            remedy=f"That takes about {total_rows:,.0f} {unit} in all, or a larger ε.",
        ),
    )


def _count_rows_per_noise(table: Table, class_share: float | None) -> float:
    if table.has_log_link:
        return _ROWS_FOR_R2_OF_AMOUNTS
    if not table.classes:
        return _ROWS_FOR_R2
    classes = len(table.classes)
    return _ROWS_OF_CLASS * math.sqrt(classes) / (class_share or 1 / classes)
