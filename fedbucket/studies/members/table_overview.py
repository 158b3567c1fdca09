"""A member's tables, with their ledgers and the consortiums to which each is offered."""

from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, replace

from fedbucket.client.consortium.approvals import has_ended, list_approvals
from fedbucket.client.consortium.member import Member
from fedbucket.client.consortium.offers import list_own_offers
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.offers import Offer
from fedbucket.protocol.errors import UpgradeNeeded
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings import ClientSettings
from fedbucket.protocol.settings.client import DEFAULT_TABLE
from fedbucket.protocol.stores import exists
from fedbucket.studies.members.table_review import describe_changes, review_table


@dataclass(frozen=True)
class MemberTable:
    """One table of a member.

    Attributes:
        name: the table's name in client.toml; "default" for the top-level setting `data`.
        person: its declared person column.
        default_in: the consortiums in which it is used for studies that name no table.
        offers: under which labels, and with which declared sizes, it is offered.
    """

    name: str
    source: str
    ledger: str
    person: str | None
    default_in: tuple[str, ...]
    offers: tuple[Offer, ...]

    def describe_use(self) -> str:
        """Describe in which consortiums the table is the default or is offered."""
        uses = [f"the default in {consortium}" for consortium in self.default_in]
        uses += [f"{offer.in_words} in {offer.consortium}" for offer in self.offers]
        return "; ".join(uses) or "not offered"


def list_member_tables(member: Member) -> list[MemberTable]:
    """Return a member's tables, the default one first. This reads neither the data nor a parent bucket."""
    client = member.client.settings
    offers_by_table = defaultdict(list)
    consortiums_by_default_table = defaultdict(list)
    for membership in client.consortium:
        consortiums_by_default_table[membership.default_table or DEFAULT_TABLE].append(membership.name)
        for offer in list_own_offers(member, membership.name):
            if offer.examples is not None:  # otherwise it was retracted
                table_name = membership.tables.get(offer.table)  # `offer.table` is its label in the consortium
                offers_by_table[table_name].append(offer)
    return [
        MemberTable(
            name=name,
            source=table.data,
            ledger=table.dataset or client.dataset,
            person=table.person,
            default_in=tuple(consortiums_by_default_table[name]),
            offers=tuple(offers_by_table[name]),
        )
        for name, table in client.list_tables().items()
    ]


def list_stopped_studies(member: Member, changed: ClientSettings | None = None) -> list[str]:
    """Return a sentence for each approved study whose table has changed since the approval.

    The client sends nothing for such a study. The table's source, ledger and person column are compared, but the
    data, and the query that extracted them, are not read.

    Args:
        changed: settings that are about to replace the member's.
    """
    if changed is not None:
        member = replace(member, client=replace(member.client, settings=changed))
    sentences = []
    for membership in member.client.settings.consortium:
        for approval in list_approvals(member, membership.name):
            name = approval.federation
            # `has_ended` covers a study that the member has declined, left or closed. A study that has just
            # finished may not be closed yet.
            if has_ended(member, name) or exists(member.state, str(keys.Finished(name))):
                continue
            with suppress(UpgradeNeeded):
                review = review_table(member, read_settings(member.state, name), with_query=False)
                changes = describe_changes(review, name)
                if changes:
                    sentences.append(f"{name}: {changes}")
    return sentences
