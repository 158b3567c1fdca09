"""Declare codes for a missing value, such as 999 or 1900-01-01, at the sites of `fedbucket new --from`.

One row can reveal a code, so the codes go only into these sites' own client.toml, and never into the study's settings.
"""

from collections.abc import Collection, Iterator, Sequence

from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import Date, Table
from fedbucket.tables.checks.checking import Checked
from fedbucket.tables.checks.number_profile import NumberProfile, confirm_placeholders
from fedbucket.tables.detect.missing_codes import confirm_missing_codes
from fedbucket.tables.formats.normalising import parse_number
from fedbucket.tables.schema.sites import Sites
from fedbucket.wording import series


class CodeDeclarations:
    """Declares codes in `sites`, in place, and remembers them for a notice.

    Args:
        keeps_classes: whether the user has said that the target's values are classes, so that none is a code.
    """

    def __init__(self, sites: Sites, *, keeps_classes: bool) -> None:
        self._sites = sites
        self._keeps_classes = keeps_classes
        self._codes: dict[str, list[str]] = {}

    def declare_in_target(self, target: str | None) -> None:
        """Declare the target's codes, which would pass for classes, as 9 does beside 0 and 1."""
        if target is not None and target in self._sites.names and not self._keeps_classes:
            self._declare_usual_codes(target)

    def declare_in_table(self, table: Table, checked: Sequence[Checked]) -> bool:
        """Declare the codes among a table's numbers and dates, given each site's counts. Return whether any is new."""
        earlier_count = sum(map(len, self._codes.values()))
        self.declare_in_target(table.outcome)
        for name, column in table.columns.items():
            if column.kind == "category" or name not in self._sites.names:
                continue
            are_days = isinstance(column, Date)
            if not are_days:
                self._declare_usual_codes(name)
            self._declare_placeholders(name, checked, are_days=are_days)
        return sum(map(len, self._codes.values())) > earlier_count

    def list_notices(self) -> Iterator[Notice]:
        """Yield a note on the declared codes, if there are any."""
        parts = [f"{series(list(dict.fromkeys(codes)))} in {name!r}" for name, codes in self._codes.items()]
        if parts:
            remedy = "If one is a real value, remove it from `missing` in each site's client.toml."
            yield Notice("data-remark", f"These codes count as missing values: {'; '.join(parts)}.", remedy=remedy)

    def _declare_usual_codes(self, name: str) -> None:
        for index, codes in enumerate(confirm_missing_codes(self._sites.read_numbers(name))):
            self._declare(name, index, codes, are_days=False)

    def _declare_placeholders(self, name: str, checked: Sequence[Checked], *, are_days: bool) -> None:
        """Declare the frequent values that lie far from all others, except 0 and labelled values, which may be real."""
        real_values = {0.0, *(parse_number(code) for code, _ in self._sites.list_labels(name))}
        profiles = [site.profiles.get(name, NumberProfile()) for site in checked]
        for index, placeholders in enumerate(confirm_placeholders(profiles)):
            self._declare(name, index, sorted(placeholders - real_values), are_days=are_days)

    def _declare(self, name: str, file_index: int, values: Collection[float], *, are_days: bool) -> None:
        codes = self._sites.declare_missing(name, file_index, values, are_days=are_days) if values else []
        if codes:
            self._codes.setdefault(name, []).extend(codes)
