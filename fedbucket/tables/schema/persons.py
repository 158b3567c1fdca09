"""Find the column that identifies persons, so that a study can protect all rows of a person together.

This runs on the machine that has the files, and nothing is uploaded.
"""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.errors import RequestError
from fedbucket.tables.blocks.tally import Tally, hash_texts
from fedbucket.tables.formats.cells import is_absent, is_identifier_name
from fedbucket.tables.formats.normalising import parse_number
from fedbucket.tables.formats.sources import declaration_of, read_raw
from fedbucket.tables.rows.parsing import ParsedCells, parse_identifiers
from fedbucket.tables.schema.code_systems import names_code_system
from fedbucket.tables.schema.sites import Sites

_PERSON_WORD = (
    "patient|patienten|paciente|pat|pt|subject|subj|participant|person|individual"
    "|respondent|customer|cust|client|kunde|kunden|member|user|employee|student"
    "|borrower|applicant|beneficiary|bene|insured|policyholder|cardholder|donor|account"
)
_ID_WORD = "id|uid|uuid|guid|no|nr|nbr|num|number|nummer|key|code|ref|hash"
_KNOWN_ID_NAME = "mrn|usubjid|ssn|pid|empi|nhs|nhsno|nhsnumber|medicalrecordnumber|eid|rid"
_PERSON_COLUMN = re.compile(f"({_PERSON_WORD})({_ID_WORD})?|({_ID_WORD})({_PERSON_WORD})|{_KNOWN_ID_NAME}")
_HAS_LETTER = "(?=.*[A-Za-z])"
_HAS_FOUR_DIGITS = r"(?=(.*\d){4})"  # or more
_CODE = re.compile(rf"{_HAS_LETTER}{_HAS_FOUR_DIGITS}[\w-]+")  # such as P-00417
_ID_WITH_SUFFIX = r"id[\W_]?(nr|no|num|number|code)"  # such as id_no
BARE_ID = re.compile(f"(?i)u?id|nr|{_ID_WITH_SUFFIX}")  # does not say what is identified
_MIN_PERSONS = 10  # the minimum number of distinct values in a person column
_MIN_ROWS_PER_LEVEL = 12  # on average; a column with few values and this many rows each is a category
MIN_IDENTIFIERS = 30  # the minimum number of distinct identifiers if the column's name does not mention a person
_SAMPLED_VALUES = 1000  # distinct values that are inspected per column
_MIN_CODE_SHARE = 0.9  # of the distinct values; the others may be a footnote below the table, or "unknown"
_MAX_MEASUREMENT = 1e6  # a larger magnitude is ignored: hashed identifiers can be large negative numbers
_MIN_MEASUREMENTS = 3  # fewer negative or fractional values may be missing-value codes, such as -1


@dataclass(frozen=True)
class Persons:
    """The number of persons in some files, and of their rows. Identifiers are not matched across files.

    Attributes:
        column: the name of the column with their identifiers.
        count: how many persons there are.
        rows: how many rows have an identifier.
        most_rows: the largest number of rows of one person.
    """

    column: str
    count: int
    rows: int
    most_rows: int


def names_person(column: str) -> bool:
    """Return whether a column's name suggests a person's identifier: MRN, USUBJID, patient_nbr, customerID."""
    letters = re.sub(r"[^a-z]", "", column.lower())
    letters = re.sub(r"^(unique|anon|hashed|pseudo)", "", letters)
    if letters in ("pt", "pat"):  # ambiguous: these also abbreviate prothrombin time and pulse arrival time
        return False
    return _PERSON_COLUMN.fullmatch(letters) is not None


def holds_identifiers(column: str, values: Sequence[str]) -> bool:
    """Return whether a column's distinct values are identifiers, however many rows each of them has."""
    if are_measurements(values) or names_code_system(column):
        return False
    if names_person(column):
        return len(values) >= _MIN_PERSONS
    # These endings are weak evidence: a "number" may be a count, and a "key" a category's code.
    has_identifier_name = is_identifier_name(column) and not column.lower().endswith(("number", "nummer", "key"))
    if len(values) < MIN_IDENTIFIERS:
        return False
    return has_identifier_name or _are_codes(values)


def are_measurements(values: Iterable[str]) -> bool:
    """Return whether distinct values look like measurements, because several are fractional or negative."""
    numbers = (parse_number(text) for text in islice(values, _SAMPLED_VALUES))
    small_numbers = [value for value in numbers if abs(value) < _MAX_MEASUREMENT]  # also drops texts, which are NaN
    measurements = [value for value in small_numbers if value < 0 or not value.is_integer()]
    return len(measurements) >= _MIN_MEASUREMENTS


def find_persons(sites: Sites, names: Sequence[str], wanted: str | None = None) -> Persons | None:
    """Count the persons in the column `wanted`, or else in the likeliest person column among `names`.

    None is returned if no column seems to identify persons. The columns in `sites.variables` are never guessed.

    Raises:
        RequestError: `wanted` is not among `names`.
    """
    files = sites.sources
    if wanted is not None:
        if wanted not in names:
            raise RequestError("person", f"{files[0]}: expected a column {wanted!r} besides the target, in every file")
        return count_persons(files, wanted)
    return guess_persons(sites, [name for name in names if name not in sites.variables])


def guess_persons(sites: Sites, names: Sequence[str]) -> Persons | None:
    """Count the persons in the likeliest person column among `names`; None if none seems to identify persons."""
    by_name = []
    by_values = []
    for name in names:
        texts = max(sites.values(name), key=len)  # of the file with the most values
        if names_code_system(name) or are_measurements(texts):
            continue
        if names_person(name):
            by_name.append(name)
        values = {text.strip() for text in texts} - {"", "NA"}
        if _looks_like_person_ids(name, sorted(values)):
            by_values.append(name)

    for candidates in (by_name, by_values):  # a name is stronger evidence than the values
        counted = [count_persons(sites.sources, name) for name in candidates]
        plausible = [persons for persons in counted if _are_persons(sites, persons)]
        if plausible:
            # Take the column with the fewest values, so that a patient's identifier wins over a visit's.
            return min(plausible, key=lambda persons: persons.count)
    return None


def _are_persons(sites: Sites, persons: Persons) -> bool:
    """Return whether a column has too many distinct values to be a category.

    One file must have `_MIN_PERSONS` distinct values. If there are few rows per value, it is enough that all files
    together have `_MIN_PERSONS`.
    """
    if persons.count < _MIN_PERSONS:
        return False
    has_few_rows_per_value = persons.rows < _MIN_ROWS_PER_LEVEL * persons.count
    # With `_MIN_PERSONS` values per file on average, some file has that many, so no file needs to be read again.
    has_enough_on_average = persons.count >= _MIN_PERSONS * len(sites.files)
    if has_few_rows_per_value or has_enough_on_average:
        return True
    return any(count_persons([file], persons.column).count >= _MIN_PERSONS for file in sites.sources)


def count_persons(files: Sequence[str | Path], column: str) -> Persons:
    """Count the persons that `column` identifies in the files, and their rows."""
    by_file = [_tally_persons(file, column).summarise() for file in files]
    return Persons(
        column,
        count=sum(summary.distinct for summary in by_file),
        rows=sum(summary.total for summary in by_file),
        most_rows=max((summary.largest for summary in by_file), default=0),
    )


def count_sites_per_person(files: Sequence[str | Path], column: str) -> int:
    """Return the largest number of files that have the same identifier; 1 if they have no identifiers."""
    files_per_person = Tally()
    for file in files:
        # A tally yields its distinct hashes in batches. Ignoring their row counts adds each person once per file.
        for identifier_hashes, _row_counts in _tally_persons(file, column):
            files_per_person.add(identifier_hashes)
    return max(files_per_person.summarise().largest, 1)


def hash_identifiers(cells: Sequence[str]) -> NDArray[np.int64]:
    """Return a 64-bit hash of each identifier that is not missing. The hashes are valid only within this process."""
    if isinstance(cells, ParsedCells):
        distinct_hashes = hash_texts(cells.keys)  # each cell refers to one of `keys` by its index
        present_indices = cells.key_indices[~cells.missing]
        return distinct_hashes[present_indices]
    return hash_texts([cell for cell in cells if not is_absent(cell)])


def _tally_persons(file: str | Path, column: str) -> Tally:
    """Return the number of rows of each person in a file, by the hash of the identifier."""
    tally = Tally(source=file)  # starts empty; the source only selects its scratch folder
    is_exact = declaration_of(file).has_exact_identifiers(column)
    for block in read_raw(file, [column]):
        tally.add(hash_identifiers(parse_identifiers(block.columns[column], is_exact=is_exact)))
    return tally


def _looks_like_person_ids(column: str, values: Sequence[str]) -> bool:
    """Return whether a column has many distinct values, and is either named just "id" or the like, or holds codes."""
    if len(values) < MIN_IDENTIFIERS:
        return False
    return BARE_ID.fullmatch(column) is not None or _are_codes(values)


def _are_codes(values: Sequence[str]) -> bool:
    """Return whether nearly all values are codes with the same letters. Diagnosis codes and dates are not."""
    sample = values[:_SAMPLED_VALUES]
    # A text that starts with a digit may be a date, such as 01-Jan-2026.
    codes = [text for text in sample if _CODE.fullmatch(text) and not text[0].isdigit()]
    without_digits = {re.sub(r"\d+", "", text) for text in codes}
    return len(without_digits) == 1 and len(codes) >= _MIN_CODE_SHARE * len(sample)
