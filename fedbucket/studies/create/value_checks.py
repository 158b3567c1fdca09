"""Add what `fedbucket new --from` learns from all values of its files: typical sizes, units and classes."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from fedbucket.protocol.settings import Category, Numeric, Table
from fedbucket.table_models.proposals.request import Scope
from fedbucket.tables.checks.checking import Checked
from fedbucket.tables.checks.typical_sizes import (
    PERCENT_HINT,
    find_other_unit,
    format_size,
    may_be_fraction,
    may_be_skewed,
    propose_typical_sizes,
)
from fedbucket.tables.schema.levels import ask_event, find_event
from fedbucket.tables.schema.proposal import SchemaProposal
from fedbucket.tables.schema.questions import Answer, Question
from fedbucket.tables.schema.sites import Sites
from fedbucket.tables.schema.units import names_count
from fedbucket.wording import count


def add_typical_sizes(proposal: SchemaProposal, checked: Sequence[Checked]) -> SchemaProposal:
    """Return the proposal with `table.typical_sizes`."""
    if proposal.table.version == 1:  # a site could not convert its unit
        return proposal
    sizes = propose_typical_sizes(proposal.table, checked)
    return replace(proposal, table=proposal.table.model_copy(update={"typical_sizes": sizes}))


def ask_about_units(table: Table, sites: Sites, checked: Mapping[str, Checked]) -> Iterator[Question]:
    """Ask about each column that seems to have another unit at some site, given each site's counts."""
    for name, column in table.columns.items():
        if not isinstance(column, Numeric) or column.same_unit or name == table.risk_column:
            continue
        profiles = {client: site.profiles[name] for client, site in checked.items() if name in site.profiles}
        differing = find_other_unit(name, table, profiles)
        is_exposure = name in (table.exposure, table.exposure_column)
        is_counted_outcome = name == table.target and (table.family == "poisson" or table.exposure_column)
        is_count = names_count(name) and all(profile.is_count for profile in profiles.values())
        evidence = None
        if differing:
            sizes = [f"{format_size(size)} in {place}" for place, size in differing.items()]
            hint = f". {PERCENT_HINT}" if any(map(may_be_fraction, differing.values())) else ""
            evidence = f"is typically about {', but '.join(sizes)}{hint}"
        elif name in sites.names and not (is_exposure or is_counted_outcome or is_count):  # these grow with a site
            evidence = sites.describe_other_range(name, labels=checked)
        if evidence:
            answers = [Answer("no, so convert the file first"), Answer("yes", "same_units", name)]
            if differing and may_be_skewed(differing, profiles):
                answers.reverse()
            yield Question(name, f"{name!r} {evidence}. Do all sites use the same unit?", answers)


def ask_about_event(proposal: SchemaProposal, scope: Scope) -> list[Question]:
    """Ask which class is the event, if that decides the direction of an effect or of a validation's risks.

    A prediction needs no answer, because it gives both classes' probabilities under their names.
    """
    table = proposal.table
    target = table.columns[table.target]
    has_direction = table.model == "glm" or (table.validation is not None and table.validation.model is None)
    if not has_direction or len(table.classes) != 2 or not isinstance(target, Category):
        return []
    has_own_event = table.validation is not None and (table.validation.event or table.validation.time)
    meanings = [target.level_labels.get(level, level) for level in table.classes]
    if has_own_event or scope.event_level or target.reference or find_event(meanings):
        return []
    rows = dict(zip(table.classes, proposal.class_rows, strict=False))  # a dictionary has no rows
    notes = {level: count(number, "row") for level, number in rows.items()} or target.level_labels
    return [ask_event("target", table.target, sorted(table.classes, key=lambda level: rows.get(level, 0)), notes)]


def add_class_rows(proposal: SchemaProposal, checked: Sequence[Checked]) -> SchemaProposal:
    """Return the proposal with the size of each class, for the forecast of the evaluation."""
    class_rows = [sum(site.classes.get(level, 0) for site in checked) for level in proposal.table.classes]
    return replace(proposal, class_rows=class_rows)


def list_differing_columns(proposal: SchemaProposal, sites: Sites) -> list[str]:
    """Return the doubtful columns whose codes seem to differ between the files."""
    doubtful = {name: column for name, column in proposal.table.columns.items() if name in proposal.doubtful}
    return [name for name, column in doubtful.items() if sites.differs_between_files(name, column.kind)]
