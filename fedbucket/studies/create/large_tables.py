"""The notices that `fedbucket new` shows for tables that are too large for memory."""

from collections.abc import Mapping
from dataclasses import replace

from fedbucket.protocol.notices import Notice, without_repeats
from fedbucket.protocol.settings import ClientSettings, FederationSettings
from fedbucket.table_models.sums.scale import judge_size
from fedbucket.tables.checks.checking import Checked
from fedbucket.tables.formats.sources import Source
from fedbucket.tables.schema.proposal import SchemaProposal
from fedbucket.tables.schema.sites import Sites
from fedbucket.wording import join_first_few, series


def note_sampling(proposal: SchemaProposal, sites: Sites, checked: Mapping[str, Checked]) -> SchemaProposal:
    """Return the proposal with a notice that lists the choices which were made from a sample of the rows.

    A column is sampled if it has many distinct values. That also happens in tables that fit into memory, but those get
    no notice.

    If the number of rows without a target (`proposal.unknown`) came from a sample, it is replaced by the exact count
    from `checked`, the check of each site's whole table.
    """
    table = proposal.table
    sampled_columns = [name for name in sites.names if sites.is_sampled(name)]
    has_missing_targets = bool(proposal.unknown)
    if has_missing_targets and table.target in sampled_columns:
        missing_targets = sum(site.columns[table.target].missing for site in checked.values())
        proposal = replace(proposal, unknown=missing_targets)

    choices = ["the time grid"] if table.survival else []
    if table.is_regression:  # a GLM or a survival model, in which each categorical input has a reference level
        choices.append("the reference levels")
    if sampled_columns:
        columns = join_first_few([repr(name) for name in sampled_columns])
        choices.append(f"how to read {columns}")
    if not sites.is_large or not choices:
        return proposal
    notice = Notice(
        "sampled-proposal",
        "Parts of this proposal rest on a sample, because the data are large.",
        f"The sample determined {series(choices)}. The counts of rows and persons, and the study itself, "
        "use every row.",
    )
    return replace(proposal, notices=(*proposal.notices, notice))


def judge_sizes(
    proposal: SchemaProposal, settings: FederationSettings, sources: Mapping[str, Source]
) -> SchemaProposal:
    """Return the proposal with a warning if the study must hold a large table in memory.

    Raises:
        LimitExceeded: a table has more rows than the study can handle.
    """
    notices = []
    for client, source in sources.items():
        # `judge_size` needs only part of a client's settings. `model_construct` allows leaving out the rest.
        client_settings = ClientSettings.model_construct(id=client, data=source, person=proposal.table.person)
        notice = judge_size(source, settings, client_settings)
        if notice:
            notices.append(notice)
    return replace(proposal, notices=(*proposal.notices, *without_repeats(notices)))
