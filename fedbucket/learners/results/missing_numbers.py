"""Warn the readers of a private result that many rows lack a number.

A private study reads a labelled cell by its label alone, so a label that it does not know makes the cell missing. Only
the site sees that. The warnings here use released figures, and so cost no privacy.
"""

from collections.abc import Iterator, Mapping

from fedbucket.learners.results.rounding import format_percent
from fedbucket.protocol.notices import Notice
from fedbucket.tables.checks.exclusions import MANY
from fedbucket.wording import series

UNREAD_LABELS = (
    "A possible cause is unread labels: in SPSS and Stata files, a labelled value, such as the end of a scale, can "
    "count as missing if the study lacks its label."
)
COMPARE_LABELS = "Compare the study's labels with the sites' codebooks."


def warn_of_missing_numbers(shares: Mapping[str, float]) -> Iterator[Notice]:
    """Yield one warning for all numbers that more than the share `MANY` of the rows lack.

    Args:
        shares: by the name to show, each share of missing values that stands out of the noise.
    """
    lacking = [f"{name} (about {format_percent(share)})" for name, share in shares.items() if share > MANY]
    if lacking:
        sentence = f"Many values are missing in {series(lacking)}, which can bias the result."
        yield Notice("doubtful-column", sentence, UNREAD_LABELS, COMPARE_LABELS)
