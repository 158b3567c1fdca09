"""Warn where `fedbucket new --from` may be wrong about the column that identifies persons."""

from collections.abc import Iterator, Sequence

from fedbucket.learners.proposals.request import ModelRequest
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import Table
from fedbucket.tables.checks.repeats import find_repeats
from fedbucket.tables.schema.persons import (
    Persons,
    count_persons,
    describe_repeated_identifiers,
    describe_repeated_rows,
    guess_persons,
    names_person,
)
from fedbucket.tables.schema.proposal import SchemaProposal
from fedbucket.tables.schema.sites import Sites

# A guess is doubtful from this mean number of rows per value on. A name such as "patient_id" is stronger evidence.
_MANY_ROWS = 10
_MANY_ROWS_OF_NAMED = 20
_FREQUENT_CODE_ROWS = 100  # a few codes tend to have most rows, although the mean is low


def warn_of_person_guess(proposal: SchemaProposal, sites: Sites, request: ModelRequest) -> Iterator[Notice]:
    """Warn if the guessed person column may hold codes, or if an option has overruled a guess."""
    table = proposal.table
    persons = proposal.persons
    yield from _warn_of_overruled_guess(table, sites)
    if persons is not None and persons.column == table.person and _may_be_codes(persons):
        mean_rows = persons.rows / persons.count
        yield Notice(
            "doubtful-column",
            f"{persons.column!r} is taken for the person identifier, but has {mean_rows:,.0f} rows per value on "
            f"average, and up to {persons.most_rows:,}.",
            "If it does identify persons, name it with --person.",
            f"If it holds codes, pass {request.name_category_option(sites, persons.column)}.",
        )


def describe_unused_identifiers(proposal: SchemaProposal, sites: Sites, names: Sequence[str]) -> dict[str, str]:
    """Return a warning for each unused identifier that several rows share, if the study has no person column.

    Args:
        names: the columns of all files, including those that `sites` has since left out.
    """
    if proposal.table.person is not None:
        return {}
    settled_names = set(proposal.table.read_columns)
    if proposal.persons is not None and proposal.persons.most_rows == 1:
        settled_names.add(proposal.persons.column)
    candidates = [name for name in names if name not in settled_names]
    if not candidates:
        return {}
    warnings = describe_repeated_identifiers(sites, candidates)
    # An identifier with any other name shows only in its values. That search reads every column, so it takes one file.
    for repeat in find_repeats(sites.sources[0], None, settled_names):
        if repeat.column in candidates and repeat.column not in warnings:
            persons = count_persons(sites.sources, repeat.column)
            warnings[repeat.column] = describe_repeated_rows(persons.most_rows)
    return warnings


def _may_be_codes(persons: Persons) -> bool:
    mean_rows = persons.rows / persons.count
    if names_person(persons.column):
        return mean_rows >= _MANY_ROWS_OF_NAMED
    return mean_rows >= _MANY_ROWS or persons.most_rows >= _FREQUENT_CODE_ROWS


def _warn_of_overruled_guess(table: Table, sites: Sites) -> Iterator[Notice]:
    variables = [name for name in sites.names if name in sites.variables and name != table.outcome]
    persons = guess_persons(sites, variables)
    if persons is None or persons.most_rows == 1:
        return
    if table.person is None or names_person(persons.column):
        yield Notice(
            "repeated-identifier",
            f"{persons.column!r} looks like an identifier, but you named it as a variable.",
            "Rows with the same value are not taken for one person, and frequent values can be published.",
            "If it identifies persons, name it with --person instead.",
        )
