"""Find codes for a missing value, such as 999 or 1900-01-01, in the files of `fedbucket new --from`.

Only a run of nines outside the other values counts as missing without a question. One row can reveal such a code, so it
goes only into these sites' own client.toml, and never into the study's settings. A local run's model also gets the
frequent ones, through local.toml, because it will meet them again in rows to score.
"""

import re
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from datetime import date
from itertools import chain

from fedbucket.protocol.errors import RequestError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import Date, Numeric, Table
from fedbucket.table_models.proposals.request import Scope
from fedbucket.tables.checks.checking import Checked
from fedbucket.tables.checks.number_profile import NumberProfile, confirm_placeholders
from fedbucket.tables.detect.counting import pool_counts
from fedbucket.tables.detect.missing_codes import USUAL_CODES, confirm_missing_codes, find_missing_codes
from fedbucket.tables.formats.normalising import parse_number
from fedbucket.tables.schema.questions import Answer, Question
from fedbucket.tables.schema.sites import Sites
from fedbucket.tables.schema.value_counts import MIN_PERSONS
from fedbucket.wording import percent, series

_NINES = re.compile(r"-?9{3,}(\.9+)?|9999-.*")  # also the date 9999-12-31


class CodeDeclarations:
    """Declares the scope's codes and the probable ones in `sites`, in place, and asks about the uncertain ones."""

    def __init__(self, sites: Sites, scope: Scope) -> None:
        self._sites = sites
        self._task = scope.task
        self._rows: dict[str, Counter[str]] = {}  # by column and guessed code, as the files' surveys have counted them
        self._unmatched = {
            name: sites.declare_all_codes(name, codes) for name, codes in scope.missing if name in sites.names
        }

    def declare_in_target(self, target: str | None) -> None:
        """Declare the target's codes, which would pass for classes, as 9 does beside 0 and 1."""
        if target is None or target not in self._sites.names or self._task == "classification":
            return
        self._declare_usual_codes(target)
        by_file = self._sites.read_numbers(target)
        pooled = pool_counts(by_file)
        rare = {value for value, rows in pooled.items() if rows < MIN_PERSONS}
        is_stray = len(pooled) == 3 and len(rare) == 1 and pooled.keys() != {0, 1, 2}
        if is_stray and self._task is None:  # one row would turn two classes into a number
            for index, numbers in enumerate(by_file):
                self._declare(target, index, rare & numbers.keys(), are_days=False)

    def declare_in_table(self, table: Table, checked: Sequence[Checked]) -> bool:
        """Declare the codes among a table's numbers and dates, given each site's counts. Return whether any is new."""
        earlier_codes = sum(map(len, self._rows.values()))
        self.declare_in_target(table.outcome)
        for name, column in table.columns.items():
            if column.kind == "category" or name not in self._sites.names:
                continue
            are_days = isinstance(column, Date)
            if not are_days:
                self._declare_usual_codes(name)
            self._declare_placeholders(name, checked, are_days=are_days)
        return sum(map(len, self._rows.values())) > earlier_codes

    def ask(self) -> Iterator[Question]:
        """Ask about each column with a guessed code that is no run of nines outside its other values."""
        for name, rows in self._rows.items():
            others = pool_counts(self._sites.read_numbers(name))
            low = min(others, default=0.0)
            high = max(others, default=0.0)
            certain = [code for code in rows if _NINES.fullmatch(code) and not low < parse_number(code) < high]
            doubtful = [code for code in rows if code not in certain]
            if not doubtful:
                continue
            share = sum(rows[code] for code in doubtful) / sum(texts.total() for texts in self._sites.values(name))
            evidence = f"{name!r} is {' or '.join(doubtful)} in {percent(max(share, 0.001))} of the rows"
            if others:
                evidence += f", and otherwise {low:.8g} to {high:.8g}"
            answers = [Answer("missing", "missing", name, tuple(rows)), Answer("real", "missing", name, tuple(certain))]
            if others and not any(_is_likelier_missing(parse_number(code), low, high) for code in doubtful):
                answers.reverse()
            if len(doubtful) > 1:
                answers += [Answer(f"only {code} is missing", "missing", name, (*certain, code)) for code in doubtful]
            yield Question(name, f"{evidence}. Is that a real value, or a code for a missing one?", answers)

    def list_notices(self, table: Table) -> Iterator[Notice]:
        """Yield a note on the guessed codes, if there are any."""
        parts = [f"{series(list(codes))} in {name!r}" for name, codes in self._rows.items()]
        if parts:
            remedy = "If one is a real value, list that column's codes, or none, with --missing."
            yield Notice("data-remark", f"These codes count as missing values: {'; '.join(parts)}.", remedy=remedy)
        for name, column in table.columns.items():
            if isinstance(column, Numeric | Date) and column.missing_codes and column.real_values:  # a forgotten code?
                sentence = f"The codes of {name!r} leave out {series(column.real_values)}, so that counts as real."
                yield Notice("data-remark", sentence, remedy="If it is a code too, add it to --missing.")

    def list_model_codes(self, table: Table) -> dict[str, list[str]]:
        """Return, by input, the codes that are frequent enough to publish."""
        # The meaning of a decimal mark would depend on the file.
        model_codes = {
            name: [code for code, rows in codes.items() if rows >= MIN_PERSONS and "." not in code]
            for name, codes in self._rows.items()
            if name in table.features and not table.entry.is_report
        }
        return {name: codes for name, codes in model_codes.items() if codes}

    def add_real_values(self, table: Table, checked: Sequence[Checked]) -> Table:
        """Return the table with the frequent values that look like codes, but that the scope's lists leave out."""
        columns = dict(table.columns)
        for name in self._unmatched:
            if isinstance(column := columns.get(name), Numeric | Date):
                by_file = self._sites.read_numbers(name)
                profiles = [site.profiles.get(name, NumberProfile()) for site in checked]
                rows = pool_counts(by_file) | pool_counts([profile.extremes for profile in profiles])
                doubted = chain(*map(find_missing_codes, by_file), *map(NumberProfile.find_placeholders, profiles))
                real = sorted({value for value in doubted if rows[value] >= MIN_PERSONS})
                texts = tuple(_write_code(value, column.kind == "date") for value in real)
                columns[name] = column.model_copy(update={"real_values": texts})
        return table.model_copy(update={"columns": columns})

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
        for code in (_write_code(value, are_days) for value in values):
            if unmatched := self._unmatched.get(name):  # probably a typing error
                problem = f"no cell of {name!r} is {' or '.join(map(repr, unmatched))}, but {code} looks like a code"
                raise RequestError("missing", f"{problem}. List each code that the files have, and no other")
            if name not in self._unmatched and (rows := self._sites.declare_missing(name, file_index, code)):
                self._rows.setdefault(name, Counter())[code] += rows


def _write_code(value: float, is_day: bool) -> str:
    return date.fromordinal(int(value)).isoformat() if is_day else f"{value:.15g}"


def _is_likelier_missing(value: float, low: float, high: float) -> bool:
    """Return whether a value has a usual form, such as 9, −9 or 88, and does not just continue a scale."""
    if max(value, low) < 0 and not f"{value:g}".startswith("-99"):  # other values are negative too
        return False
    return (value == 9 or value in USUAL_CODES) and value not in (low - 1, high + 1)
