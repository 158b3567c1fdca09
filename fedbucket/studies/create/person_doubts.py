"""Settle which column identifies persons in `fedbucket new --from`, where the column's name alone does not.

If a person's rows counted as independent, ε would understate that person's privacy loss, and confidence intervals would
be too narrow. So an identifier that repeats is either taken for the person, or the user must decide.
"""

from collections import Counter
from collections.abc import Iterator, Sequence

from fedbucket.protocol.errors import RequestError
from fedbucket.protocol.notices import Notice
from fedbucket.table_models.proposals.request import ModelRequest
from fedbucket.tables.checks.repeats import ends_in_id, find_repeats, find_sorted_identifiers
from fedbucket.tables.formats.cells import is_identifier_name
from fedbucket.tables.formats.sources import Source
from fedbucket.tables.schema.persons import (
    MIN_IDENTIFIERS,
    Persons,
    are_measurements,
    count_persons,
    find_persons,
    guess_persons,
    names_person,
)
from fedbucket.tables.schema.proposal import SchemaProposal
from fedbucket.tables.schema.sites import Sites

# A guess is doubtful from this mean number of rows per value on. A name such as "patient_id" is stronger evidence.
_MANY_ROWS = 10
_MANY_ROWS_OF_NAMED = 20
_EVEN_FACTOR = 1.5  # values repeat evenly if none has more than this multiple of the mean number of rows
_MIN_SERIAL_DIGITS = 6  # amounts of this size rarely all have the same number of digits
_MIN_WIDTH_SHARE = 0.95  # of the distinct values; the rest may be placeholders or typing errors
_FREQUENT_CODE_ROWS = 100  # a few codes tend to have most rows, although the mean is low


def find_repeated_identifier(sites: Sites) -> str | None:
    """Return a column such as `childid` whose identifiers have a few rows each, unless `find_persons` settles it."""
    evident = _list_evident_identifiers(sites, [name for name in sites.names if name not in sites.variables])
    plausible = [persons for persons in evident if _are_clearly_persons(sites, persons)]
    if not plausible:
        return None
    guessed = find_persons(sites, sites.names)
    if guessed is not None and (guessed.most_rows > 1 or names_person(guessed.column)):
        return None
    # A measurement that is constant for a person can pass for a sorted identifier, so a name is stronger evidence.
    named = [persons for persons in plausible if ends_in_id(persons.column)]
    return min(named or plausible, key=lambda persons: persons.count).column


def require_settled_persons(proposal: SchemaProposal, sites: Sites, names: Sequence[str]) -> None:
    """Raise RequestError if the study has no person column, although an identifier repeats.

    Args:
        names: the columns of all files, including those that `sites` has since left out.
    """
    table = proposal.table
    if table.person is not None:
        return
    inputs = [name for name in table.features if name in sites.names]
    unused = [name for name in names if name not in table.read_columns]
    suspects = [*_list_overruled(sites, inputs), *_list_unused_identifiers(sites, unused)]
    for persons in _list_evident_identifiers(sites, inputs):
        is_named_as_codes = persons.column in sites.variables and _may_be_codes(persons)
        if not is_named_as_codes:
            suspects.append(persons)
    if not suspects:
        return
    likeliest = max(suspects, key=lambda persons: persons.count)
    problem = (
        f"is missing: {likeliest.column!r} looks like an identifier, and has up to {likeliest.most_rows:,} rows per "
        "value. Name the column that identifies a person, or give '' if no person has several rows"
    )
    raise RequestError("person", problem)


def warn_of_person_guess(proposal: SchemaProposal, sites: Sites, request: ModelRequest) -> Iterator[Notice]:
    """Warn if the guessed person column may hold codes, or if a variable's codes look like identifiers."""
    table = proposal.table
    variables = [name for name in sites.names if name in sites.variables and name != table.outcome]
    overruled = guess_persons(sites, variables)
    if overruled and overruled.most_rows > 1 and (table.person is None or names_person(overruled.column)):
        yield Notice(
            "repeated-identifier",
            f"{overruled.column!r} looks like an identifier, but you named it as a variable.",
            "Its frequent values can be published.",
            "If it identifies persons, name it with --person instead.",
        )
    persons = proposal.persons
    if persons is not None and persons.column == table.person and _may_be_codes(persons):
        mean_rows = persons.rows / persons.count
        yield Notice(
            "doubtful-column",
            f"{persons.column!r} is taken for the person identifier, but has {mean_rows:,.0f} rows per value on "
            f"average, and up to {persons.most_rows:,}.",
            "If it does identify persons, name it with --person.",
            f"If it holds codes, pass {request.name_category_option(sites, persons.column)}.",
        )


def _list_evident_identifiers(sites: Sites, names: Sequence[str]) -> list[Persons]:
    """Return the columns with repeated identifiers, for which a name, a width or the rows' order supports the values.

    By their values alone, too many amounts and dates pass for identifiers.
    """
    candidates = [name for name in names if _has_many_whole_values(sites, name)]
    supported = [name for name in candidates if ends_in_id(name) or _has_serial_width(sites, name)]
    found = set(find_sorted_identifiers(_find_largest(sites), candidates))
    for source in sites.sources:
        unconfirmed = [name for name in supported if name not in found]
        if unconfirmed:
            found.update(repeat.column for repeat in find_repeats(source, None, only=unconfirmed))
    return _count_repeated(sites, [name for name in candidates if name in found])


def _list_unused_identifiers(sites: Sites, names: Sequence[str]) -> list[Persons]:
    """Return the columns with repeated identifiers, judged by their names or by their values."""
    if not names:
        return []
    # That search reads every column, so it takes one file.
    found = {repeat.column for repeat in find_repeats(_find_largest(sites), None, only=names)}
    # A small file may have too few identifiers for that search. A "number" is too often a count to go by its name.
    found.update(name for name in names if is_identifier_name(name) and not name.lower().endswith("number"))
    repeated = _count_repeated(sites, [name for name in names if name in found])
    return [persons for persons in repeated if not _are_labels(persons)]


def _list_overruled(sites: Sites, inputs: Sequence[str]) -> list[Persons]:
    """Return the input that would be the person if no option had named it, unless its values are frequent codes."""
    persons = guess_persons(sites, [name for name in inputs if name in sites.variables])
    if persons is None or persons.most_rows == 1:
        return []
    has_identifier_name = names_person(persons.column) or is_identifier_name(persons.column)
    return [persons] if has_identifier_name or not _may_be_codes(persons) else []


def _count_repeated(sites: Sites, names: Sequence[str]) -> list[Persons]:
    counted = [count_persons(sites.sources, name) for name in names]
    return [persons for persons in counted if persons.most_rows > 1 and persons.count >= MIN_IDENTIFIERS]


def _has_many_whole_values(sites: Sites, name: str) -> bool:
    by_file = sites.values(name)
    most_texts = max(by_file, key=len)
    return sum(map(len, by_file)) >= MIN_IDENTIFIERS and not are_measurements(most_texts)


def _has_serial_width(sites: Sites, name: str) -> bool:
    """Return whether nearly all of a column's distinct values are long whole numbers of one width."""
    texts = set().union(*sites.values(name))
    widths = Counter(len(text) for text in texts if text.isdecimal() and len(text) >= _MIN_SERIAL_DIGITS)
    return max(widths.values(), default=0) >= _MIN_WIDTH_SHARE * len(texts)


def _find_largest(sites: Sites) -> Source:
    rows = [detection.survey.rows for detection in sites.detections]
    return sites.sources[rows.index(max(rows))]


def _are_clearly_persons(sites: Sites, persons: Persons) -> bool:
    """Return whether identifiers have few rows each, and are too many or too even to be codes such as wards."""
    are_many = any(len(texts) >= MIN_IDENTIFIERS for texts in sites.values(persons.column))
    are_even = persons.most_rows * persons.count <= _EVEN_FACTOR * persons.rows
    return not _may_be_codes(persons) and (are_many or are_even)


def _are_labels(persons: Persons) -> bool:
    """Return whether a column such as "county_name" names the levels of a category."""
    return persons.column.lower().endswith("name") and persons.rows >= _MANY_ROWS * persons.count


def _may_be_codes(persons: Persons) -> bool:
    mean_rows = persons.rows / persons.count
    if names_person(persons.column):
        return mean_rows >= _MANY_ROWS_OF_NAMED
    return mean_rows >= _MANY_ROWS or persons.most_rows >= _FREQUENT_CODE_ROWS
