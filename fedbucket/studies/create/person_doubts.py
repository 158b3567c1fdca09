"""Settle which column identifies persons in `fedbucket new --from`.

If a person's rows counted as independent, ε would understate that person's privacy loss, and confidence intervals would
be too narrow. A surgeon who is taken for the person distorts every mean. The evidence is an *attribute*: a column such
as sex, which varies, but in which the rows with one identifier agree.
"""

import re
import zlib
from collections.abc import Iterator, Sequence
from itertools import compress

import numpy as np

from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import Table
from fedbucket.tables.blocks.tally import hash_texts
from fedbucket.tables.checks.repeats import ends_in_id, find_repeats, has_identifier_name
from fedbucket.tables.formats.sources import Source, read_raw
from fedbucket.tables.rows.parsing import parse_identifiers
from fedbucket.tables.schema.calendar_years import names_time
from fedbucket.tables.schema.persons import (
    BARE_ID,
    MIN_IDENTIFIERS,
    Persons,
    are_measurements,
    count_persons,
    guess_persons,
    names_person,
)
from fedbucket.tables.schema.questions import Answer, Question
from fedbucket.tables.schema.sites import Sites
from fedbucket.tables.schema.units import names_count

_INSTITUTION = re.compile(
    r"(?i)school|^sch_?id|class|universit|hospital|clinic|ward|cent(er|re)|site|firm|compan|store|team"
    r"|country|county|state|city|town|region|district|village|surgeon|doctor|physician|provider|nurse|teacher"
    r"|^(org|dist|inst|unit)([\W_]|id$)"
)
_KIN = re.compile(r"(?i)(child|baby|infant|mother|father|resident|pupil|worker|player)[\W_]*(id|no|nr|code)")
_HOUSEHOLD = re.compile(r"(?i)(.*[\W_])?(hh?|household)[\W_]*(id|no|nr)")  # a customer, or several persons
_ROLE = re.compile(r"(?i)(contestant|candidate|athlete|player|runner|author|worker|pupil)([\W_]*name)?")
_SHARED = re.compile(r"(?i)weight|(^|[\W_])(wg?t|age)$|(first|given)[\W_]*name")  # by persons who are alike
_SEX = re.compile(r"(?i)sex|gender|(fe)?male")
_FULL_NAME = re.compile(r"[^\W\d][^\d\s]*( [^\d\s]+){1,3}")
_PERSONAL = re.compile(r"(?i)sex|gender|male|race|ethnic|black|birth|educ|(^|[\W_])age")
_MIN_VALUES = 10  # a column with fewer distinct values may well be a category
_USUAL_SHARE = 0.9  # of the values; the rest may be placeholders or typing errors
_KEY_COLUMNS = 3  # an identifier without a telling name is expected among this many leading columns
_MAX_INITIALS = 8  # letters; longer words under "subject" are topics
_ATTRIBUTE_COLUMNS = 50  # attributes are sought among this many leading columns
_COMPARED_ROWS = 20_000  # about; of larger files, the rows of some identifiers are compared
_MIN_CHANCE_CHANGES = 8  # by chance, an attribute must be expected to change this often between an identifier's rows
_ERROR_SHARE = 0.05  # of those changes may occur all the same


def settle_person(sites: Sites, target: str | None) -> tuple[str | None, list[Question]]:
    """Return the person column as `Scope.person` has it, and the question if it must be asked."""
    names = [name for name in sites.names if name != target]
    guessed = guess_persons(sites, names)
    is_named = guessed is not None and names_person(guessed.column)
    if guessed is not None and is_named and guessed.column in sites.variables:
        return "", [_ask(guessed, "but you named it as a variable", is_likely=guessed.most_rows > 1)]
    unique = None if guessed is None or guessed.most_rows == 1 else ""  # None still counts persons with one row each
    if is_named and unique is None:
        return None, []

    for persons in [guessed] if guessed and is_named else _list_identifiers(sites, names, guessed):
        if verdict := _judge(sites, persons):
            return verdict
    return unique, []


def _judge(sites: Sites, persons: Persons) -> tuple[str, list[Question]] | None:
    """Return a column of repeated identifiers as the person, or with a question; None without enough evidence."""
    name = persons.column
    texts = max(sites.values(name), key=len)
    are_words = sum(re.search(r"\d", text) is None for text in texts) > len(texts) / 2  # such as school subjects
    is_named = bool(names_person(name) or BARE_ID.fullmatch(name) or _KIN.fullmatch(name))
    attributes, changing = _find_attributes(sites, persons)
    is_unclear = BARE_ID.fullmatch(name) or len(texts) < _MIN_VALUES  # "pid" may be a party
    if is_unclear and not attributes and any(map(_SEX.fullmatch, changing)):
        return None  # the rows with one value are different persons
    if name.lower() == "subject" and are_words and np.median([len(text) for text in texts]) > _MAX_INITIALS:
        is_named = False
    if attributes and is_named and not are_words and len(texts) >= _MIN_VALUES and name not in sites.variables:
        return name, []

    is_named = is_named or bool(_HOUSEHOLD.fullmatch(name))
    are_names = _holds_full_names(sites, name)
    are_words = are_words and not are_names
    personal = [other for other in attributes if _PERSONAL.search(other)]
    if not is_named and (are_words or _INSTITUTION.search(name)):  # products and schools have attributes too
        attributes = personal
    elif not (is_named or _has_id_name(name)):  # an amount determines its own logarithm
        few = [other for other in attributes if max(map(len, sites.values(other))) <= _MIN_VALUES]
        traits = [other for other in few if not (names_time(other) or names_count(other))]
        attributes = personal or (traits if are_names or name in sites.names[:_KEY_COLUMNS] else [])
    if not attributes and not is_named:
        return None
    evidence = f"agree in {(personal or attributes)[0]!r}" if attributes else "share no attribute such as sex"
    is_likely = is_named or are_names or not all(map(_INSTITUTION.search, personal))  # unlike "surgeon_sex"
    return "", [_ask(persons, f"which {evidence}", is_likely=is_likely and not are_words)]


def warn_of_identifier(table: Table, sites: Sites) -> Iterator[Notice]:
    """Warn if the study has no person, although codes that look like identifiers repeat."""
    guessed = None if table.person else guess_persons(sites, [name for name in sites.names if name != table.outcome])
    if guessed and guessed.most_rows > 1:
        is_used = guessed.column in table.columns
        yield Notice(
            "repeated-identifier",
            f"{guessed.column!r} looks like an identifier, but its rows count as independent.",
            "Its frequent values can be published." if is_used else "They share no attribute such as sex.",
            "If it identifies persons, name it with --person.",
        )


def _ask(persons: Persons, evidence: str, *, is_likely: bool) -> Question:
    name = persons.column
    rows = f"up to {persons.most_rows:,} rows" if persons.most_rows > 1 else "one row"
    text = f"{name!r} looks like an identifier, with {rows} per value, {evidence}. Does it identify a person?"
    answers = [Answer("yes", "person", name), Answer("no, count all rows as independent", "person", "")]
    return Question(name, text, answers if is_likely else answers[::-1])


def _list_identifiers(sites: Sites, names: Sequence[str], guessed: Persons | None) -> list[Persons]:
    """Return the columns of identifiers that repeat, the likeliest person first."""
    candidates = [name for name in names if _has_many_whole_values(sites, name) and not _SHARED.search(name)]
    found = {name for name in candidates if _has_id_name(name) or _holds_full_names(sites, name)}
    if candidates:  # that search reads every column, so it takes one file
        found.update(repeat.column for repeat in find_repeats(_find_largest(sites), None, only=candidates))
    found.update(name for name in names if names_person(name) and _has_several_numbers(sites, name))
    counted = [count_persons(sites.sources, name) for name in names if name in found]
    repeated = [persons for persons in filter(None, [*counted, guessed]) if persons.most_rows > 1]

    def rank(persons: Persons) -> tuple[bool, bool, int]:
        name = persons.column  # a measurement that is constant for a person can pass for an identifier
        return not BARE_ID.fullmatch(name), not _has_id_name(name), persons.count

    return sorted(dict.fromkeys(repeated), key=rank)


def _find_attributes(sites: Sites, persons: Persons) -> tuple[list[str], list[str]]:
    """Return the columns that hardly ever change between one identifier's rows, and those that change as by chance."""
    names = [name for name in sites.names[:_ATTRIBUTE_COLUMNS] if name != persons.column]
    changes = np.zeros(len(names))
    by_chance = np.zeros(len(names))
    for source in sites.sources if names else ():
        identifiers, cells = _read_groups(source, persons, names)
        is_repeat = identifiers[1:] == identifiers[:-1]
        changes += (cells[:, 1:] != cells[:, :-1])[:, is_repeat].sum(axis=1)
        for index, column in enumerate(cells):
            shares = np.unique(column, return_counts=True)[1] / max(len(column), 1)
            by_chance[index] += is_repeat.sum() * (1 - shares @ shares)
    shares = np.where(by_chance >= _MIN_CHANCE_CHANGES, changes / np.maximum(by_chance, 1), np.nan)
    return list(compress(names, shares <= _ERROR_SHARE)), list(compress(names, shares > 1 / 2))


def _read_groups(source: Source, persons: Persons, names: Sequence[str]) -> tuple[np.ndarray, np.ndarray]:
    """Return hashes of the sorted identifiers, shape (rows,), and of their other cells, shape (names, rows)."""
    stride = persons.rows // _COMPARED_ROWS + 1
    blocks = [np.empty((len(names) + 1, 0), np.int64)]
    for block in read_raw(source, [persons.column, *names]):
        cells = parse_identifiers(block.columns[persons.column])
        hashes = [np.array([zlib.crc32(key.encode()) for key in cells.keys], np.int64)[cells.key_indices]]
        for name in names:
            texts, indices = block.columns[name].distinct()
            hashes.append(hash_texts(texts)[indices])
        blocks.append(np.array(hashes)[:, ~cells.missing & (hashes[0] % stride == 0)])
    rows = np.hstack(blocks)
    rows = rows[:, rows[0].argsort(kind="stable")]
    return rows[0], rows[1:]


def _has_id_name(name: str) -> bool:
    return has_identifier_name(name) or ends_in_id(name) or name.lower().endswith(("_no", " no", "_num"))


def _holds_full_names(sites: Sites, name: str) -> bool:
    texts = max(sites.values(name), key=len)
    if _ROLE.fullmatch(name):  # some may have a single name
        return sum(text[:1].isupper() for text in texts) >= _USUAL_SHARE * len(texts)
    return sum(text[:1].isupper() and bool(_FULL_NAME.fullmatch(text)) for text in texts) >= _USUAL_SHARE * len(texts)


def _has_many_whole_values(sites: Sites, name: str) -> bool:
    by_file = sites.values(name)
    most_texts = max(by_file, key=len)
    return sum(map(len, by_file)) >= MIN_IDENTIFIERS and not are_measurements(most_texts)


def _has_several_numbers(sites: Sites, name: str) -> bool:
    numbers = set().union(*sites.read_numbers(name))
    return len(numbers) >= _MIN_VALUES / 2 and not are_measurements(map(str, numbers))


def _find_largest(sites: Sites) -> Source:
    rows = [detection.survey.rows for detection in sites.detections]
    return sites.sources[rows.index(max(rows))]
