"""Delete a client's local copies of tables that no running study uses.

A cloud function's instance keeps downloaded tables between calls, and a large table is also split into *blocks* of
rows on disk. These copies hold raw rows, and take up space.

An *agreement* is a client's consent to a stand-alone federation. `member` is None for a client without a consortium.
"""

import logging
import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from fedbucket.client.blocks import ClientBlocks, close_clusters
from fedbucket.client.consortium.approvals import drop_closed_studies, find_approval, has_ended
from fedbucket.client.consortium.copies import read_copied_proposal
from fedbucket.client.context import Client
from fedbucket.client.data import list_copies
from fedbucket.client.table_choice import select_table
from fedbucket.deployment.runtime.sites import SiteUpdates
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.records import list_studies
from fedbucket.protocol.errors import ConsentRefused, FedbucketError, UpgradeNeeded
from fedbucket.protocol.settings import Agreement
from fedbucket.protocol.stores import exists

if TYPE_CHECKING:
    from fedbucket.client.consortium.member import Member

log = logging.getLogger(__name__)


def delete_unused_copies(client: Client, member: "Member | None", cache: Path) -> None:
    """Delete the unused copies in `cache`, and free their parsed rows. A failure is only logged, so rounds continue."""
    settings = client.settings
    delete_unused_blocks(client, member)
    try:
        # List the copies before the running studies. In the opposite order, a concurrent call could download a table
        # for a new study between the two listings, and that copy would be deleted.
        copies = {}
        for table in settings.list_tables().values():
            copies[table.data] = list_copies(table.data, cache, settings.identity)
        if not any(copies.values()):
            return

        unused_sources = copies.keys() - _list_sources_in_use(client, member)
        for source in unused_sources:
            if isinstance(client.learn, SiteUpdates):
                client.learn.close_sites(source)  # frees the parsed rows
            for copy in copies[source]:
                with suppress(FileNotFoundError):  # another process is deleting it
                    shutil.rmtree(copy)
    except (FedbucketError, OSError) as error:
        log.warning("could not delete unused copies of tables; the next call tries again: %s", error)


def delete_unused_blocks(client: Client, member: "Member | None") -> None:
    """Delete the blocks of studies that have ended or that the member has left, and any that a crash left behind."""
    blocks = ClientBlocks(client.settings)
    for study in blocks.list_studies():
        try:
            if _is_running(client, member, study):
                continue
            if isinstance(client.learn, SiteUpdates):
                client.learn.close_study(study)
            blocks.delete(study)
            close_clusters()  # disconnects from Dask; the next sum connects again
        except (FedbucketError, OSError) as error:
            log.warning("%s: could not check or delete its blocks; the next call tries again: %s", study, error)


def _list_sources_in_use(client: Client, member: "Member | None") -> set[str]:
    sources = set(_list_sources_of_studies(member)) if member else set()
    if any(_is_unfinished(client, agreement) for agreement in client.settings.agreement):
        sources.add(client.settings.data)  # stand-alone federations read the default table
    return sources


def _is_unfinished(client: Client, agreement: Agreement) -> bool:
    return not exists(client.open_parent(agreement), str(keys.Finished(agreement.federation)))


def _is_running(client: Client, member: "Member | None", study: str) -> bool:
    agreement = client.settings.agreement_on(study)
    if agreement is not None:
        return _is_unfinished(client, agreement)
    if member is None or client.settings.membership_of(keys.consortium_of(study)) is None:
        return False
    return not has_ended(member, study)


def _list_sources_of_studies(member: "Member") -> Iterator[str]:
    """Yield the table's source (its `data` setting) for each study whose approval is in force."""
    for membership in member.client.settings.consortium:
        studies = list_studies(member.state, membership.name)
        for study in drop_closed_studies(member, membership.name, studies):
            if not has_ended(member, study) and find_approval(member, study) is not None:
                with suppress(ConsentRefused, UpgradeNeeded):  # such a study reads no table
                    proposal = read_copied_proposal(member, study)
                    yield select_table(member.client.settings, proposal).data
