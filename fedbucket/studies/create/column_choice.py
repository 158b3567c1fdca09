"""Leave out the columns that a study should not even consider."""

import re
from collections.abc import Collection

from fedbucket.learners.proposals.request import ModelRequest, Scope
from fedbucket.learners.proposals.unsupported import refuse_formula
from fedbucket.protocol.errors import RequestError
from fedbucket.tables.formats.normalising import match_name
from fedbucket.tables.schema.persons import find_persons
from fedbucket.tables.schema.sites import Sites
from fedbucket.wording import some

_SEPARATORS = re.compile(r"^log\(|\)$|[:=<>!]| (?:not )?in | is ")


def narrow_columns(sites: Sites, request: ModelRequest, scope: Scope) -> None:
    """Leave out the columns that only name the site or are not in `scope.columns`, unless an option refers to them."""
    named = _find_named(sites.names, request, scope)
    for name in [name for name in sites.names if name not in named and sites.names_site(name)]:
        sites.leave_out(name, "only names the site")
    refuse_formula("target", scope.target or "", sites.names)
    columns = request.only_inputs or scope.columns
    if columns is None:
        return
    kept = {match_name(name, sites.names) for name in columns}
    for name in sorted(kept - set(sites.names)):
        refuse_formula("columns", name, sites.names)
        raise RequestError("columns", f"expected some of the columns {some(sites.names, 10)}, got {name!r}")
    persons = find_persons(sites, sites.names) if scope.person is None else None
    kept |= named | ({persons.column} if persons else set())
    for name in [name for name in sites.names if name not in kept]:
        sites.leave_out(name, "is not among the inputs")


def _find_named(names: Collection[str], request: ModelRequest, scope: Scope) -> set[str]:
    """Return the columns in any option, also within a term, a criterion, or COLUMN=LEVEL."""
    values = [scope.target, scope.person, scope.include, scope.columns, *vars(request).values()]
    texts = [text for value in values for text in (value if isinstance(value, list | tuple) else [value])]
    parts = {part for text in texts if isinstance(text, str) for part in (text, *_SEPARATORS.split(text))}
    return {match_name(part.strip(), names) for part in parts} & set(names)
