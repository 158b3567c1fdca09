"""Add what `fedbucket new --from` learns from all values of its files: typical sizes, classes and placeholders."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from fedbucket.protocol.errors import RequestError
from fedbucket.protocol.settings import Table
from fedbucket.tables.checks.checking import Checked
from fedbucket.tables.checks.coding_doubts import describe_placeholders
from fedbucket.tables.checks.typical_sizes import (
    PERCENT_HINT,
    find_other_unit,
    format_size,
    may_be_fraction,
    propose_typical_sizes,
)
from fedbucket.tables.schema.proposal import SchemaProposal, merge_doubts
from fedbucket.tables.schema.sites import Sites
from fedbucket.wording import join_first_few


def add_typical_sizes(proposal: SchemaProposal, checked: Sequence[Checked]) -> SchemaProposal:
    """Return the proposal with `table.typical_sizes`."""
    if proposal.table.version == 1:  # a site could not convert its unit
        return proposal
    sizes = propose_typical_sizes(proposal.table, checked)
    return replace(proposal, table=proposal.table.model_copy(update={"typical_sizes": sizes}))


def require_same_units(table: Table, checked: Mapping[str, Checked]) -> None:
    """Raise RequestError if a column seems to have another unit at some site, given each site's counts."""
    findings = []
    may_be_percent = False
    for name in table.columns:
        profiles = {client: site.profiles[name] for client, site in checked.items() if name in site.profiles}
        differing = find_other_unit(name, table, profiles)
        may_be_percent |= any(map(may_be_fraction, differing.values()))
        sizes = [f"{format_size(size)} in {place}" for place, size in differing.items()]
        if sizes:
            findings.append(f"{name!r} is typically about {', but '.join(sizes)}")
    if findings:
        remedy = "If the units differ, convert the file. If they are the same, confirm each column with this option"
        remedy = f"{PERCENT_HINT}. {remedy}" if may_be_percent else remedy
        raise RequestError("same_units", f"is missing: {'; '.join(findings)}. {remedy}")


def add_class_rows(proposal: SchemaProposal, checked: Sequence[Checked]) -> SchemaProposal:
    """Return the proposal with the size of each class, for the forecast of the evaluation."""
    class_rows = [sum(site.classes.get(level, 0) for site in checked) for level in proposal.table.classes]
    return replace(proposal, class_rows=class_rows)


def flag_placeholders(proposal: SchemaProposal, sites: Sites, checked: Sequence[Checked]) -> SchemaProposal:
    """Return the proposal with a doubt for each set of placeholders, which names the files that have it."""
    files_by_doubt: dict[tuple[str, str], list[str]] = {}
    for index, (label, source, site) in enumerate(zip(sites.labels, sites.sources, checked, strict=True)):
        for name, profile in site.profiles.items():
            usual_codes = sites.find_usual_codes(name, index)
            doubt = describe_placeholders(name, proposal.table, profile, source.declared, usual_codes)
            if doubt:
                files_by_doubt.setdefault((name, doubt), []).append(label)
    doubtful = proposal.doubtful
    for (name, doubt), files in files_by_doubt.items():
        doubtful = merge_doubts(doubtful, {name: f"{doubt} of the client.toml of {join_first_few(files)}"})
    return replace(proposal, doubtful=doubtful)


def list_differing_columns(proposal: SchemaProposal, sites: Sites) -> list[str]:
    """Return the doubtful columns whose codes or units seem to differ between the files."""
    doubtful = {name: column for name, column in proposal.table.columns.items() if name in proposal.doubtful}
    return [name for name, column in doubtful.items() if sites.differs_between_files(name, column.kind)]
