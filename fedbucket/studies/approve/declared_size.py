"""Refuse a new study that declares too few examples for this member, without revealing how many it has.

Under some guarantees, a site must refuse to train on more examples than are declared, and cannot leave the others out
(`FederationSettings.may_train_on`). The coordinator chooses the declared size, and the codes and levels that decide
which rows count. It could thus place that refusal between n and n + 1 training rows. The checks here come first, and
their thresholds are the member's own card or offer, and a rounded number of rows.
"""

from fedbucket.client.consortium.approvals import find_approval
from fedbucket.client.consortium.member import Member
from fedbucket.client.consortium.offers import list_own_offers
from fedbucket.protocol.consortium.records import read_members
from fedbucket.protocol.settings import FederationSettings
from fedbucket.studies.create.trial import round_up_count
from fedbucket.tables.checks.checking import Checked
from fedbucket.tables.checks.verdict import count_labelled_rows
from fedbucket.tables.rows.holdout import HELD_OUT, split_margin, splits_by_row, widen_for_network

# A default size has a margin of five standard deviations of the split. Four suffice, so that a table may grow a little.
_NEEDED_MARGIN_SHARE = 0.8


def describe_size_below_card(member: Member, settings: FederationSettings) -> str | None:
    """Return the refusal of a study that declares less than the member's card or offer; None if it does not.

    No row is read.
    """
    own_size = _read_own_size(member, settings)
    if own_size is None or not _is_new(member, settings) or settings.may_train_on(member.id, own_size):
        return None
    source = "offer" if settings.study and settings.study.table else "card"
    return _describe(member, settings, f"fewer than the {own_size:,} on its {source}", own_size)


def describe_size_below_rows(member: Member, settings: FederationSettings, checked: Checked) -> str | None:
    """Return the refusal of a study whose declared size may not cover the training rows; None if it covers them."""
    table = settings.table
    if table is None or checked.missing_columns or not _is_new(member, settings):
        return None
    rows = count_labelled_rows(checked, table)
    is_split_by_row = splits_by_row(table.model_dump())
    most_trained = float(rows)
    if is_split_by_row:
        most_trained = min(rows, rows - rows // HELD_OUT + _NEEDED_MARGIN_SHARE * split_margin(rows))
    needed = round_up_count(max(1, round(most_trained)))

    default_size = _read_own_size(member, settings) or 0
    if settings.study is not None and settings.study.table is None:  # an offer already counts all rows
        default_size = widen_for_network(default_size, is_split_by_row)
    if most_trained <= default_size:
        needed = min(needed, default_size)
    if settings.may_train_on(member.id, needed):
        return None
    return _describe(member, settings, f"but its table may have up to {needed:,} to train on", needed)


def _is_new(member: Member, settings: FederationSettings) -> bool:
    return settings.entry(member.id) is not None and find_approval(member, settings.name) is None


def _read_own_size(member: Member, settings: FederationSettings) -> int | None:
    """Return the examples that the member has declared for the study's table, in its offer or on its card."""
    assert settings.study is not None, "only a consortium's study can be approved"
    consortium = member.membership(settings.name).name
    if settings.study.table is not None:
        offers = {offer.table: offer.examples for offer in list_own_offers(member, consortium)}
        return offers.get(settings.study.table)
    members = read_members(member.state, consortium, settings.study.members_sha256)
    cards = {entry.id: entry.examples for entry in members.members} if members else {}
    return cards.get(member.id)


def _describe(member: Member, settings: FederationSettings, problem: str, needed: int) -> str:
    declared = settings.declared(member.id).examples
    return (
        f"the study declares {declared:,} examples for {member.id}, {problem}, and a site cannot leave examples out: "
        f"use --decline data, and ask for a study with --set client.{member.id}.examples={needed}"
    )
