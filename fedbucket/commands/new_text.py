"""What `new` prints: what it proposes, what it leaves out, warnings, and the next step."""

from collections.abc import Iterator
from pathlib import Path

from fedbucket.commands.brief import (
    describe_privacy,
    format_command,
    format_list,
    format_notices,
    format_summary,
    wrap,
)
from fedbucket.consortium.preparation import PreparedStudy
from fedbucket.exchange.settings import FederationSettings, read_federation
from fedbucket.exchange.settings.cohort import describe_criteria
from fedbucket.learners.proposals.request import ModelRequest
from fedbucket.report.study_notices import list_study_notices
from fedbucket.scaffold.templates import DP_SGD, Kind
from fedbucket.tables.proposal import FEWEST_PERSONS, Proposal
from fedbucket.wording import count, some

_SHOWN = 6  # names in a line, and reasons for leaving out columns
_KEYS = "each site's private key is beside its file in clients/"


def format_table_study(file: Path, request: ModelRequest, proposal: Proposal, prepared: PreparedStudy) -> Iterator[str]:
    """Yield the output for the federation.toml that was proposed from tables."""
    settings = prepared.settings
    headline, *notes = request.describe(settings)
    yield from format_summary(f"Created {settings.name}: {headline}", _list_fields(settings, proposal))
    yield from format_list("Left out:", [*_describe_unused_columns(proposal), *_describe_unused_values(proposal)])
    for line in filter(None, [*notes, prepared.precision]):
        yield from wrap(line)
    yield from format_notices(prepared.notices)
    if proposal.table.learned and settings.guarantee is not None:
        yield from wrap(
            f"The ranges and categories in {file} come from these data. Before others see them, agree on public ones, "
            "or replace them by differentially private ones:"
        )
        yield from format_command("  ", ["fedbucket", "statistics", str(file)])
    else:
        uncovered = ", and ε does not cover them" if settings.guarantee else ""
        yield from wrap(f"Review {file}: every party will see its column names and categories{uncovered}.")
    yield from format_command("next: ", ["fedbucket", "run", str(file)])


def format_task_study(file: Path, template: Kind | None) -> Iterator[str]:
    """Yield the output for a federation of a task, on synthetic data."""
    settings = read_federation(file)
    fields = {
        "Sites": some(settings.roster) + _describe_quorum(settings),
        "Privacy": describe_privacy(settings),
        "Keys": _KEYS if settings.secure_aggregation else "",
        "Task": f"{file.with_name('task.py')}: replace its model and its data by your own",
    }
    headline = f"Created {settings.name}: {settings.rounds} rounds of {_name_method(settings)} on synthetic data"
    yield from format_summary(headline, {name: value for name, value in fields.items() if value})
    if settings.guarantee is not None:
        yield from format_notices(list_study_notices(settings))
    if settings.guarantee is None and (template is None or template.private):
        yield "For differential privacy, create it with --epsilon 4."
    if template is not None and template.needs:
        yield f"The task needs more packages: {template.needs}"
    yield from format_command("next: ", ["fedbucket", "run", str(file)])


def _name_method(settings: FederationSettings) -> str:
    if settings.guarantee is None:
        return "training"
    return "DP-SGD" if settings.guarantee.mechanism == DP_SGD else "one private full-batch step"


def _describe_quorum(settings: FederationSettings) -> str:
    return "; all must answer each round" if settings.secure_aggregation else ""


def _list_fields(settings: FederationSettings, proposal: Proposal) -> dict[str, str]:
    table = proposal.table
    fields = {
        "Sites": some(settings.roster, _SHOWN) + _describe_quorum(settings),
        "Inputs": some(table.inputs, _SHOWN),
        "Rows": describe_criteria(table.include),
        "Persons": _describe_persons(proposal) if settings.guarantee else "",
        "Privacy": describe_privacy(settings),
        "Keys": _KEYS if settings.secure_aggregation else "",
    }
    return {name: value for name, value in fields.items() if value}


def _describe_persons(proposal: Proposal) -> str:
    persons = proposal.persons
    if persons is None:
        return "no column identifies a person; if rows share one, name it with --person"
    identified = f"{persons.column!r} identifies {persons.count} persons"
    if proposal.table.person is None:
        return f"{identified} with one row each"
    return (
        f"{identified}, with {persons.rows / max(persons.count, 1):.3g} rows on average and up to {persons.most_rows}"
    )


def _describe_unused_columns(proposal: Proposal) -> Iterator[str]:
    """Yield the ignored columns by reason. The federation.toml lists every one."""
    by_reason: dict[str, list[str]] = {}
    for name, reason in proposal.ignored.items():
        by_reason.setdefault(reason, []).append(repr(name))
    groups = list(by_reason.items())
    for reason, names in groups[:_SHOWN]:
        yield f"{some(names, _SHOWN)}: {'it' if len(names) == 1 else 'each'} {reason}"
    others = sum(len(names) for _, names in groups[_SHOWN:])
    if others:
        yield f"{count(others, 'more column')}, which federation.toml lists"


def _describe_unused_values(proposal: Proposal) -> Iterator[str]:
    target = proposal.table.target
    if proposal.rare_levels:
        values, columns = count(sum(proposal.rare_levels.values()), "value"), [*map(repr, proposal.rare_levels)]
        yield f"{values} of {some(columns, _SHOWN)} that fewer than {FEWEST_PERSONS} persons have"
    if proposal.rare:
        classes = some([*map(repr, proposal.rare)], _SHOWN)
        yield f"the rows with {classes} as {target!r}: so few persons could be recognised by it"
    if proposal.unknown:
        yield f"{count(proposal.unknown, 'row')} without a value in {target!r}"
