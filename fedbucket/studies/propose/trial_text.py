"""The summary of a new table study, for a terminal and for a notebook."""

from collections.abc import Iterable, Iterator

from fedbucket.learners.results.names import Names
from fedbucket.learners.results.privacy import WEAK_EPSILON
from fedbucket.networks.tasks.score_results import summarise_scoring
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.privacy.promise import epsilon_if_masks_fail
from fedbucket.protocol.privacy.rounding import format_spent, round_epsilon
from fedbucket.protocol.privacy.statement import NO_PRIVACY
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.settings.tables.cohort import describe_criteria
from fedbucket.studies.create.trial import Trial
from fedbucket.studies.propose.protection import find_default_epsilon
from fedbucket.tables.schema.proposal import MIN_PERSONS, SchemaProposal
from fedbucket.tables.schema.value_counts import MAX_LEVELS
from fedbucket.wording import count, format_compact, join_first_few, make_id

_MAX_LISTED = 6  # names in a line, and reasons for leaving out columns


def describe_draft_privacy(settings: FederationSettings) -> str:
    """Describe a new draft's privacy. The text says what `drop_default_warning` leaves out."""
    return describe_privacy(settings, remark=", which is weak" if _has_weak_default(settings) else "")


def drop_default_warning(settings: FederationSettings, notices: Iterable[Notice]) -> list[Notice]:
    """Return the notices to print beside `describe_draft_privacy`. Users learn to skip a warning about a default."""
    if not _has_weak_default(settings):
        return list(notices)
    return [notice for notice in notices if notice.code != "weak-fallback"]


def _has_weak_default(settings: FederationSettings) -> bool:
    """Return whether a study has the default ε, and a weak one if secure aggregation fails."""
    if settings.guarantee is None or settings.guarantee.epsilon != find_default_epsilon(settings):
        return False
    unmasked_epsilon = epsilon_if_masks_fail(settings)
    return unmasked_epsilon is not None and round_epsilon(unmasked_epsilon) > WEAK_EPSILON


def describe_privacy(settings: FederationSettings, remark: str = "") -> str:
    """Describe the study's ε, unit and δ, or its lack of differential privacy, and whether secure aggregation is on.

    Args:
        remark: follows the ε that holds if secure aggregation fails.
    """
    guarantee = settings.guarantee
    on_or_off = "on" if settings.secure_aggregation else "off"
    if settings.sends_exact_sums:  # a separate warning explains what exact sums disclose
        return f"exact sums; secure aggregation is {on_or_off}"
    if guarantee is None:
        return f"{NO_PRIVACY} Secure aggregation is {on_or_off}."

    if guarantee.unit == "client":
        unit = "site"
    elif guarantee.unit == "example":
        unit = "row" if settings.table else "example"
    else:
        unit = Names(settings).noun
    if guarantee.adjacency == "replace-one":
        unit += " (replace-one)"
    text = f"ε = {guarantee.epsilon:g} per {unit}, δ = {format_compact(guarantee.delta)}"
    text += f"; secure aggregation is {on_or_off}"
    # A failure of secure aggregation raises ε only if each site adds just a share of the noise.
    if settings.secure_aggregation and not settings.shares_noise:
        return f"{text} (ε is the same if it fails)"
    unmasked_epsilon = epsilon_if_masks_fail(settings)
    if unmasked_epsilon is None:
        return text
    return f"{text} (ε = {format_spent(unmasked_epsilon)} if it fails{remark})"


def describe_quorum(settings: FederationSettings) -> str:
    """Return the remark on the quorum that is appended to the list of sites."""
    if settings.secure_aggregation is None:
        return ""
    if settings.round.quorum < len(settings.client):
        return f"; {settings.round.quorum} must answer each round"
    return "; all must answer each round"


def list_fields(trial: Trial) -> dict[str, str]:
    """Return a table study's sites, inputs, rows and privacy, by their headings."""
    settings = trial.settings
    proposal = trial.proposal
    table = proposal.table
    # A site's original name is shown too if its id does not resemble it.
    labels = {client: f"{client} ({name})" for name, client in trial.sites.ids.items() if make_id(name) != client}
    sites = [labels.get(client, client) for client in settings.roster]
    inputs = list(table.columns) if table.model == "statistics" else table.inputs
    knows_persons = not trial.is_made_up or table.person is not None  # otherwise, a note states the assumption
    fields = {
        "Sites": join_first_few(sites, _MAX_LISTED) + describe_quorum(settings),
        "Inputs": join_first_few(inputs, _MAX_LISTED),
        "Rows": describe_criteria(table.include),
        "Persons": _describe_persons(proposal) if settings.uses_dp and knows_persons else "",
        "Privacy": describe_draft_privacy(settings),
        "Score": summarise_scoring(settings) if table.task == "classification" else "",
    }
    return {name: value for name, value in fields.items() if value}


def list_left_out(proposal: SchemaProposal) -> list[str]:
    """Return the columns, values and rows that a study does not use, with the reasons."""
    return [*_describe_unused_columns(proposal), *_describe_unused_values(proposal)]


def _describe_persons(proposal: SchemaProposal) -> str:
    persons = proposal.persons
    if persons is None and proposal.table.person is not None:  # a data dictionary has no counts
        return f"{proposal.table.person!r} identifies a person"
    if persons is None:
        return "no column identifies a person; if persons repeat, name their column with --person"
    statement = f"{persons.column!r} identifies {persons.count} persons"
    if proposal.table.person is None:
        return f"{statement} with one row each"
    mean_rows = persons.rows / max(persons.count, 1)
    return f"{statement}, with {mean_rows:.3g} rows on average and up to {persons.most_rows}"


def _describe_unused_columns(proposal: SchemaProposal) -> Iterator[str]:
    """Yield the ignored columns, grouped by reason. Long lists are cut, since federation.toml explains more of them."""
    by_reason: dict[str, list[str]] = {}
    for name, reason in proposal.ignored.items():
        by_reason.setdefault(reason, []).append(repr(name))
    groups = list(by_reason.items())
    for reason, names in groups[:_MAX_LISTED]:
        subject = "it" if len(names) == 1 else "each"
        yield f"{join_first_few(names, _MAX_LISTED)}: {subject} {reason}"
    unlisted_count = sum(len(names) for _, names in groups[_MAX_LISTED:])
    if unlisted_count:
        yield f"{count(unlisted_count, 'more column')}, which federation.toml lists"


def _describe_unused_values(proposal: SchemaProposal) -> Iterator[str]:
    target = proposal.table.target
    if proposal.rare_levels:
        values = count(sum(proposal.rare_levels.values()), "value")
        columns = [repr(name) for name in proposal.rare_levels]
        yield f"{values} of {join_first_few(columns, _MAX_LISTED)} that fewer than {MIN_PERSONS} persons have"
    for name, surplus in proposal.surplus_levels.items():
        if name in proposal.table.columns:
            yield f"{count(surplus, 'value')} of {name!r} beyond its {MAX_LEVELS} most frequent ones"
    if proposal.rare:
        classes = join_first_few([repr(level) for level in proposal.rare], _MAX_LISTED)
        yield f"the rows with {classes} as {target!r}: such a rare class could identify a person"
    if proposal.unknown:
        yield f"{count(proposal.unknown, 'row')} without a value in {target!r}"
