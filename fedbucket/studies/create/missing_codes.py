"""Declare codes for a missing value, such as 999 or 1900-01-01, at the sites of `fedbucket new --from`.

One row can reveal a code, so the codes go only into these sites' own client.toml, and never into the study's settings.
A local run's model also gets the frequent ones, through local.toml, because it will meet them again in rows to score.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Sequence

from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import Date, Table
from fedbucket.tables.checks.checking import Checked
from fedbucket.tables.checks.number_profile import NumberProfile, confirm_placeholders
from fedbucket.tables.detect.missing_codes import confirm_missing_codes
from fedbucket.tables.formats.normalising import parse_number
from fedbucket.tables.schema.sites import Sites
from fedbucket.tables.schema.value_counts import MIN_PERSONS
from fedbucket.wording import series


class CodeDeclarations:
    """Declares codes in `sites`, in place, and remembers them for a notice.

    Args:
        keeps_classes: whether the user has said that the target's values are classes, so that none is a code.
    """

    def __init__(self, sites: Sites, *, keeps_classes: bool) -> None:
        self._sites = sites
        self._keeps_classes = keeps_classes
        self._rows = Counter[tuple[str, str]]()  # by column and code, the rows that the files' surveys have counted

    def declare_in_target(self, target: str | None) -> None:
        """Declare the target's codes, which would pass for classes, as 9 does beside 0 and 1."""
        if target is not None and target in self._sites.names and not self._keeps_classes:
            self._declare_usual_codes(target)

    def declare_in_table(self, table: Table, checked: Sequence[Checked]) -> bool:
        """Declare the codes among a table's numbers and dates, given each site's counts. Return whether any is new."""
        earlier_rows = self._rows.total()
        self.declare_in_target(table.outcome)
        for name, column in table.columns.items():
            if column.kind == "category" or name not in self._sites.names:
                continue
            are_days = isinstance(column, Date)
            if not are_days:
                self._declare_usual_codes(name)
            self._declare_placeholders(name, checked, are_days=are_days)
        return self._rows.total() > earlier_rows

    def list_notices(self) -> Iterator[Notice]:
        """Yield a note on the declared codes, if there are any."""
        codes_by_column: dict[str, list[str]] = {}
        for name, code in self._rows:
            codes_by_column.setdefault(name, []).append(code)
        parts = [f"{series(codes)} in {name!r}" for name, codes in codes_by_column.items()]
        if parts:
            remedy = "If one is a real value, remove it from `missing` in each site's client.toml, and from local.toml."
            yield Notice("data-remark", f"These codes count as missing values: {'; '.join(parts)}.", remedy=remedy)

    def list_model_codes(self, table: Table) -> dict[str, list[str]]:
        """Return, by input, the codes that are frequent enough to publish, and are a real value at no site."""
        model_codes: dict[str, list[str]] = {}
        for (name, code), rows in self._rows.items():
            is_input = name in table.features and not table.entry.is_report
            has_decimal_mark = "." in code or "," in code  # its meaning would depend on the file
            if not is_input or has_decimal_mark or rows < MIN_PERSONS:
                continue
            if not any(parse_number(code) in numbers for numbers in self._sites.read_numbers(name)):
                model_codes.setdefault(name, []).append(code)
        return model_codes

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
        for value in values:
            code, rows = self._sites.declare_missing(name, file_index, value, is_day=are_days)
            if rows:
                self._rows[name, code] += rows
