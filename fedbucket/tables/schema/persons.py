"""Find the column that identifies persons. This runs where the files are, and nothing is uploaded."""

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
from fedbucket.tables.formats.sources import read_raw
from fedbucket.tables.rows.parsing import ParsedCells, parse_identifiers
from fedbucket.tables.schema.sites import Sites

_PERSON_WORD = (
    "patient|patienten|paciente|pat|pt|subject|subj|participant|person|individual"
    "|respondent|customer|cust|client|kunde|kunden|member|user|employee|student"
    "|borrower|applicant|beneficiary|bene|insured|policyholder|cardholder|donor|account"
)
_ID_WORD = "id|uid|uuid|guid|no|nr|nbr|num|number|nummer|key|code|ref|hash"
_KNOWN_ID_NAME = "mrn|usubjid|ssn|pid|empi|nhs|nhsno|nhsnumber|medicalrecordnumber|eid|rid"
_PERSON_COLUMN = re.compile(f"({_PERSON_WORD})({_ID_WORD})?|({_ID_WORD})({_PERSON_WORD})|{_KNOWN_ID_NAME}")
_CODE = re.compile(r"(?=.*[A-Za-z])(?=(.*\d){4})[\w-]+")  # such as P-00417
_BARE_ID = re.compile(r"(?i)u?id|nr|id[\W_]?(nr|no|num|number|code)")  # names an identifier, but not whose
_MIN_PERSONS = 10
_LEVEL_ROWS = 12  # a few values that each have this many rows are the levels of a category
_MIN_CODES = 30  # a column of codes counts as identifiers from this many distinct values
_SAMPLED_VALUES = 1000  # distinct values that are inspected per column
_MAX_MEASUREMENT = 1e6  # a number of larger magnitude may be a signed hash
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
    if letters in ("pt", "pat"):  # also prothrombin time and pulse arrival time
        return False
    return _PERSON_COLUMN.fullmatch(letters) is not None


def holds_identifiers(column: str, values: Sequence[str]) -> bool:
    """Return whether a column's distinct values are identifiers, however many rows each of them has."""
    if are_measurements(values):
        return False
    if names_person(column):
        return len(values) >= _MIN_PERSONS
    is_named = is_identifier_name(column) and not column.lower().endswith(("number", "nummer", "key"))
    return len(values) >= _MIN_CODES and (is_named or _are_codes(values))


def are_measurements(values: Iterable[str]) -> bool:
    """Return whether distinct values look like measurements, because several are fractional or negative."""
    numbers = (parse_number(text) for text in islice(values, _SAMPLED_VALUES))
    small_numbers = [value for value in numbers if abs(value) < _MAX_MEASUREMENT]
    return sum(value < 0 or value % 1 > 0 for value in small_numbers) >= _MIN_MEASUREMENTS


def find_persons(sites: Sites, names: Sequence[str], wanted: str | None = None) -> Persons | None:
    """Count the persons in the column `wanted`, or else in the likeliest person column among `names`.

    None is returned if no column seems to identify persons.

    Raises:
        RequestError: `wanted` is not among `names`.
    """
    files = sites.sources
    if wanted is not None:
        if wanted not in names:
            raise RequestError("person", f"{files[0]}: expected a column {wanted!r} besides the target, in every file")
        return count_persons(files, wanted)

    by_name = []
    by_values = []
    for name in names:
        first_site_texts = sites.values(name)[0]
        if are_measurements(first_site_texts):
            continue
        if names_person(name):
            by_name.append(name)
        values = {text.strip() for text in first_site_texts} - {"", "NA"}
        if _is_coded(name, sorted(values)):
            by_values.append(name)

    for candidates in (by_name, by_values):
        counted = [count_persons(files, name) for name in candidates]
        plausible = [persons for persons in counted if _are_persons(sites, persons)]
        if plausible:
            return min(plausible, key=lambda persons: persons.count)  # prefers patients to their visits
    return None


def _are_persons(sites: Sites, persons: Persons) -> bool:
    """Return whether a column has too many distinct values to be a category.

    It needs `_MIN_PERSONS` values in one file. If each value has few rows, that many in all files together suffice.
    """
    if persons.count < _MIN_PERSONS:
        return False
    if persons.rows < _LEVEL_ROWS * persons.count or persons.count >= _MIN_PERSONS * len(sites.files):
        return True
    return any(count_persons([file], persons.column).count >= _MIN_PERSONS for file in sites.sources)


def count_persons(files: Sequence[str | Path], column: str) -> Persons:
    """Count the persons that `column` identifies in the files, and their rows."""
    by_file = [_tally_persons(file, column).summarise() for file in files]
    return Persons(
        column,
        count=sum(groups.distinct for groups in by_file),
        rows=sum(groups.total for groups in by_file),
        most_rows=max((groups.largest for groups in by_file), default=0),
    )


def count_sites_per_person(files: Sequence[str | Path], column: str) -> int:
    """Return the largest number of files that have the same identifier."""
    sites = Tally()
    for file in files:
        for persons, _ in _tally_persons(file, column):
            sites.add(persons)
    return max(sites.summarise().largest, 1)


def hash_identifiers(cells: Sequence[str]) -> NDArray[np.int64]:
    """Return a 64-bit hash of each identifier that is not missing. The hashes are valid only within this process."""
    if isinstance(cells, ParsedCells):
        return hash_texts(cells.keys)[cells.key_indices[~cells.missing]]
    return hash_texts([cell for cell in cells if not is_absent(cell)])


def _tally_persons(file: str | Path, column: str) -> Tally:
    tally = Tally(file)
    for block in read_raw(file, [column]):
        tally.add(hash_identifiers(parse_identifiers(block.columns[column])))
    return tally


def describe_repeated_identifiers(sites: Sites, names: Sequence[str]) -> dict[str, str]:
    """Return a warning for each of these columns that is named like an identifier, and repeats within a file."""
    warnings = {}
    for name in names:
        if not is_identifier_name(name):
            continue
        persons = count_persons(sites.sources, name)
        if persons.most_rows > 1 and persons.count >= _MIN_CODES:
            warnings[name] = (
                f"has up to {persons.most_rows} rows per value, which count as independent: if it identifies "
                "persons, name it with --person"
            )
    return warnings


def _is_coded(column: str, values: Sequence[str]) -> bool:
    """Return whether a column whose name does not mention a person looks like persons' identifiers."""
    return len(values) >= _MIN_CODES and (_BARE_ID.fullmatch(column) is not None or _are_codes(values))


def _are_codes(values: Sequence[str]) -> bool:
    """Return whether all values are codes with the same letters. Diagnosis codes and dates are not."""
    sample = values[:_SAMPLED_VALUES]
    if not all(_CODE.fullmatch(text) and not re.match(r"\d", text) for text in sample):
        return False
    return len({re.sub(r"\d+", "", text) for text in sample}) == 1
