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
from fedbucket.tables.formats.cells import is_absent, names_somebody
from fedbucket.tables.formats.normalising import parse_number
from fedbucket.tables.formats.sources import read_raw
from fedbucket.tables.rows.parsing import ParsedCells, parse_identifiers
from fedbucket.tables.schema.sites import Sites

_PERSON_WORDS = {
    *("patient", "patienten", "paciente", "pat", "pt", "subject", "subj", "participant", "person", "individual"),
    *("respondent", "customer", "cust", "client", "kunde", "kunden", "member", "user", "employee", "student"),
    *("borrower", "applicant", "beneficiary", "bene", "insured", "policyholder", "cardholder", "donor", "account"),
}
_ID_WORDS = {
    "",
    "id",
    "uid",
    "uuid",
    "guid",
    "no",
    "nr",
    "nbr",
    "num",
    "number",
    "nummer",
    "key",
    "code",
    "ref",
    "hash",
}
_KNOWN_ID_NAMES = {
    "mrn",
    "usubjid",
    "ssn",
    "pid",
    "empi",
    "nhs",
    "nhsno",
    "nhsnumber",
    "medicalrecordnumber",
    "eid",
    "rid",
}
_CODE = re.compile(r"(?=.*[A-Za-z])(?=(.*\d){4})[\w-]+")  # such as P-00417
_BARE_ID = re.compile(r"(?i)u?id|nr|id[\W_]?(nr|no|num|number|code)")  # names an identifier, but not whose
_MIN_PERSONS = 10
_LEVEL_ROWS = 12  # per value, from which a handful of values in a file are the levels of a category
_MIN_CODES = 30  # distinct values from which a column of codes counts as identifiers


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
    return letters in _KNOWN_ID_NAMES or any(
        letters in (person + id_word, id_word + person) for person in _PERSON_WORDS for id_word in _ID_WORDS
    )


def holds_identifiers(column: str, values: Sequence[str]) -> bool:
    """Return whether a column's distinct values are identifiers, however many rows each of them has."""
    if are_measurements(values):
        return False
    if names_person(column):
        return len(values) >= _MIN_PERSONS
    is_named = names_somebody(column) and not column.lower().endswith(("number", "nummer", "key"))
    return len(values) >= _MIN_CODES and (is_named or _are_codes(values))


def are_measurements(values: Iterable[str]) -> bool:
    """Return whether several distinct values are fractions or negative. A code such as -1 or a signed hash is not."""
    numbers = (parse_number(text) for text in islice(values, 1000))
    return sum(abs(value) < 1e6 and (value < 0 or value % 1 > 0) for value in numbers) >= 3


def find_persons(sites: Sites, names: Sequence[str], wanted: str | None = None) -> Persons | None:
    """Return the persons by the column `wanted`, or by the likeliest of the columns `names`; None if there is none.

    Raises:
        TaskError: `wanted` is not among `names`.
    """
    files = sites.sources
    if wanted is not None:
        if wanted not in names:
            raise RequestError("person", f"{files[0]}: expected a column {wanted!r} besides the target, in every file")
        return count_persons(files, wanted)
    names = [name for name in names if not are_measurements(sites.values(name)[0])]
    coded = [name for name in names if _is_coded(name, sorted(set(map(str.strip, sites.values(name)[0])) - {"", "NA"}))]
    for candidates in ([name for name in names if names_person(name)], coded):
        counted = [count_persons(files, name) for name in candidates]
        plausible = [persons for persons in counted if _are_persons(sites, persons)]
        if plausible:
            return min(plausible, key=lambda persons: persons.count)  # prefers patients to their visits
    return None


def _are_persons(sites: Sites, persons: Persons) -> bool:
    """Return whether a column has too many values for a category: in one file, or in all and with few rows each."""
    if persons.count < _MIN_PERSONS:
        return False
    if persons.rows < _LEVEL_ROWS * persons.count or persons.count >= _MIN_PERSONS * len(sites.files):
        return True
    return any(count_persons([file], persons.column).count >= _MIN_PERSONS for file in sites.sources)


def count_persons(files: Sequence[str | Path], column: str) -> Persons:
    """Return how the rows of the files belong to the persons in `column`."""
    groups = [_tally_persons(file, column).summarise() for file in files]
    most_rows = max((each.largest for each in groups), default=0)
    return Persons(column, sum(each.distinct for each in groups), sum(each.total for each in groups), most_rows)


def count_sites_per_person(files: Sequence[str | Path], column: str) -> int:
    """Return the largest number of files that have the same identifier."""
    sites = Tally()
    for file in files:
        for persons, _ in _tally_persons(file, column):
            sites.add(persons)
    return max(sites.summarise().largest, 1)


def hash_identifiers(cells: Sequence[str]) -> NDArray[np.int64]:
    """Return a code, as of `hash_texts`, for each cell that names somebody."""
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
    counted = [count_persons(sites.sources, name) for name in names if names_somebody(name)]
    return {
        each.column: f"has up to {each.most_rows} rows per value, which count as independent: if it identifies "
        "persons, name it with --person"
        for each in counted
        if each.most_rows > 1 and each.count >= _MIN_CODES
    }


def _is_coded(column: str, values: Sequence[str]) -> bool:
    """Return whether a column whose name does not mention a person looks like persons' identifiers."""
    return len(values) >= _MIN_CODES and (_BARE_ID.fullmatch(column) is not None or _are_codes(values))


def _are_codes(values: Sequence[str]) -> bool:
    """Return whether all values are codes with the same letters. Diagnosis codes and dates are not."""
    sample = values[:1000]
    if not all(_CODE.fullmatch(text) and not re.match(r"\d", text) for text in sample):
        return False
    return len({re.sub(r"\d+", "", text) for text in sample}) == 1
