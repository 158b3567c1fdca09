"""Drop unneeded columns from the sites' tables, before a schema and a model are proposed for a new study."""

import re
from collections.abc import Collection, Sequence

from fedbucket.protocol.errors import RequestError
from fedbucket.table_models.proposals.request import ModelRequest, Scope
from fedbucket.table_models.proposals.unsupported import require_no_formula
from fedbucket.tables.formats.normalising import match_name
from fedbucket.tables.rows.inclusion import SYMBOL_OPERATOR
from fedbucket.tables.schema.persons import find_persons
from fedbucket.tables.schema.sites import Sites
from fedbucket.tables.schema.width import MAX_COLUMNS
from fedbucket.wording import join_first_few

# What surrounds a column's name in an option.
_LOG_CALL = r"^log\(|\)$"  # log(x)
_SYMBOL = f":|{SYMBOL_OPERATOR}"  # x:y, x=LEVEL, x >= 18
_WORD_OPERATOR = " (?:not )?in | is "  # x in …, x not in …, x is …
_SEPARATORS = re.compile(f"{_LOG_CALL}|{_SYMBOL}|{_WORD_OPERATOR}")


def find_variables(request: ModelRequest, scope: Scope, names: Collection[str]) -> frozenset[str]:
    """Return the columns that options name as variables of the study, which overrules any guess about identifiers."""
    named = [scope.matched_with(names).target, *request.list_variables(names)]
    if not scope.lists_all_columns:
        named += request.only_inputs or scope.columns or ()
    return frozenset(match_name(name, names) for name in named if name)


def names_all_terms(request: ModelRequest, scope: Scope) -> bool:
    """Return whether options name the outcome and all terms of a model, so that it needs no other column."""
    return request.lists_terms and (scope.target is not None or request.names_outcome)


def list_kept_inputs(request: ModelRequest, scope: Scope, names: Collection[str]) -> Sequence[str] | None:
    """Return the inputs to keep beside the columns that options refer to; None keeps all columns."""
    listed = request.only_inputs or scope.columns
    if listed is None and len(names) > MAX_COLUMNS and names_all_terms(request, scope):
        return ()  # a proposal cannot consider so many columns
    return listed


def narrow_columns(sites: Sites, request: ModelRequest, scope: Scope) -> None:
    """Remove columns from `sites` in place, except those that an option refers to.

    A column is removed if it only identifies the site. If the user listed the inputs, unlisted columns are removed
    too, apart from a column that identifies persons.

    Raises:
        RequestError: the target is written as a formula, or a listed input is not a column.
    """
    referenced = find_referenced_columns(sites.names, request, scope)
    site_columns = [name for name in sites.names if name not in referenced and sites.names_site(name)]
    sites.leave_out_all(site_columns, "only names the site")
    require_no_formula("target", scope.target or "", sites.names)

    columns = list_kept_inputs(request, scope, sites.names)
    if columns is None:
        return
    needed_columns = _match_inputs(columns, sites) | referenced
    if scope.person is None:  # a person column that the user has named is already in `referenced`
        persons = find_persons(sites, sites.names)
        if persons:
            needed_columns.add(persons.column)
    sites.leave_out_all([name for name in sites.names if name not in needed_columns], "is not among the inputs")


def _match_inputs(columns: Collection[str], sites: Sites) -> set[str]:
    """Return the listed columns as the tables spell them; raises RequestError for an unknown column."""
    inputs = {match_name(name, sites.names) for name in columns}
    unknown = sorted(inputs - set(sites.names))
    if unknown:
        require_no_formula("columns", unknown[0], sites.names)  # raises a more specific error for a formula
        raise RequestError(
            "columns", f"expected some of the columns {join_first_few(sites.names, 10)}, got {unknown[0]!r}"
        )
    return inputs


def find_referenced_columns(names: Collection[str], request: ModelRequest, scope: Scope) -> set[str]:
    """Return the columns that any option refers to, also within a term, a criterion, or COLUMN=LEVEL."""
    options = [scope.target, scope.person, scope.include, scope.columns, *vars(request).values()]
    values: list[object] = []
    for option in options:
        if isinstance(option, list | tuple):
            values.extend(option)
        else:
            values.append(option)

    candidates = set()
    for value in values:
        if isinstance(value, str):
            candidates.add(value)
            candidates.update(_SEPARATORS.split(value))
    matched_names = {match_name(candidate.strip(), names) for candidate in candidates}
    return matched_names & set(names)
