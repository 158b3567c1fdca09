"""Review which of a member's tables a study would use, and whether that table has changed since the approval."""

from collections.abc import Iterator
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from fedbucket.client.consortium import bindings
from fedbucket.client.consortium.approvals import find_approval, has_ended
from fedbucket.client.consortium.bindings import BoundTable
from fedbucket.client.consortium.member import Member
from fedbucket.client.table_choice import describe_other_person, find_table_name
from fedbucket.protocol.errors import FedbucketError
from fedbucket.protocol.settings import ClientSettings, FederationSettings
from fedbucket.protocol.settings.client import DEFAULT_TABLE


@dataclass(frozen=True)
class TableReview:
    """A study's table at one member.

    Attributes:
        label: the name by which the study asks for a table; None if it names none.
        current: the table that the study would use now; None if the member offers no table under that label.
        person: the person column that the member has declared for that table.
        approved: the table for which the approval holds; None without an approval, or if it recorded no table.
        changes: how `current` differs from `approved`, while the approval is in force. The client then sends nothing.
        can_confirm: whether a person may still confirm a change: the approval is in force, and nothing was released.
        renamed: maps a column's name in the study to its name in the member's file, where the two differ.
        other_person: the approved study's person column, if the member has since declared another.
            The client then sends nothing, even if an approver confirms the table.
    """

    label: str | None
    current: BoundTable | None
    person: str | None = None
    approved: BoundTable | None = None
    changes: tuple[str, ...] = ()
    can_confirm: bool = False
    renamed: dict[str, str] = field(default_factory=dict)
    other_person: str | None = None


def review_table(member: Member, settings: FederationSettings, *, with_query: bool) -> TableReview:
    """Return a study's table at a member.

    Args:
        with_query: also read the digest of the query that extracted the table. It is skipped for an unreadable table.
    """
    label = settings.study.table if settings.study else None
    table_name = find_table_name(member.client.settings, settings)
    if table_name:
        client = member.client.settings.with_table(table_name)
        current = _read_current_table(member, settings, with_query)
        review = TableReview(label, current, client.person, renamed=_list_renamed(client, settings))
    else:
        current = None
        review = TableReview(label, current)

    approval = find_approval(member, settings.name)
    if approval is None or approval.answer != "ready":  # undecided, or declined
        return review
    approved_table = bindings.find_bound_table(member, settings.name)
    if has_ended(member, settings.name):
        return replace(review, approved=approved_table)
    if current is None:
        return replace(review, approved=approved_table, changes=("it is no longer offered",))
    if approved_table:
        changes = bindings.list_changes(approved_table, current, member.folder)
    else:  # the approval comes from an older version, which recorded no table to compare with
        changes = []
    can_confirm = not bindings.has_released(member, settings.name)
    replaced_person_column = _find_replaced_person_column(member.client.settings.with_table(current.name), settings)
    return replace(
        review,
        approved=approved_table,
        changes=tuple(changes),
        can_confirm=can_confirm,
        other_person=replaced_person_column,
    )


def _find_replaced_person_column(client: ClientSettings, settings: FederationSettings) -> str | None:
    """Return the study's person column if it conflicts with the column that the member declares; otherwise None."""
    if settings.table is None or describe_other_person(client, settings) is None:
        return None
    return settings.table.person


def _list_renamed(client: ClientSettings, settings: FederationSettings) -> dict[str, str]:
    if client.file is None or settings.table is None:
        return {}
    renamed = {}
    for name in settings.table.read_columns:
        name_in_file = client.file.column(name).name
        if name_in_file and name_in_file != name:
            renamed[name] = name_in_file
    return renamed


def describe_table(review: TableReview) -> Iterator[str]:
    """Yield the lines of a review that identify the table. They contain no counts from the data.

    They describe the approved table. If there is none, or it has changed, they describe the current table instead.
    """
    if review.changes or review.approved is None:
        table = review.current
    else:
        table = review.approved
    if table is not None:
        yield _name_table(review, table)
    if review.renamed:
        pairs = (f"{name!r} from {name_in_file!r}" for name, name_in_file in review.renamed.items())
        yield f"As client.toml declares, the study reads {', '.join(pairs)}."


def describe_changes(review: TableReview, study: str) -> str | None:
    """Return why the client sends nothing for an approved study, and what to do; None if its table is unchanged."""
    if review.other_person:
        difference = f"the study identifies persons by {review.other_person!r}, and the table now by {review.person!r}"
        # Confirming the table cannot fix this. `is_released=True` selects the advice that offers no confirmation.
        return f"Nothing is sent, because {difference}. {bindings.describe_remedy(study, is_released=True)}"
    if not review.changes:
        return None
    remedy = bindings.describe_remedy(study, is_released=not review.can_confirm)
    return f"Nothing is sent, because the table has changed since the approval: {'; '.join(review.changes)}. {remedy}"


def table_json(review: TableReview) -> dict[str, Any]:
    """Return the field `table` of `approve --json`."""
    fields = asdict(review)
    if review.current:
        fields["current"] = review.current.model_dump()
    if review.approved:
        fields["approved"] = review.approved.model_dump()
    return fields


def _name_table(review: TableReview, table: BoundTable) -> str:
    """Return a line that identifies the table: its name, source, query, person column and ledger."""
    if table.name == DEFAULT_TABLE:
        title = "Your default table"
    else:
        title = f"Your table {table.name!r}"
    if review.label not in (None, table.name):
        title += f", offered as {review.label!r}"
    facts = [table.source]
    if table.sheet:
        facts.append(f"sheet {table.sheet!r}")
    if table.query_sha256:
        facts.append(bindings.describe_query(table))
    if review.person:
        facts.append(f"person column {review.person!r}")
    return f"{title}: {', '.join(facts)}; ledger {table.ledger!r}. An approval holds for this table only."


def _read_current_table(member: Member, settings: FederationSettings, with_query: bool) -> BoundTable:
    """Return the table that the study would use now, without its query's digest if that cannot be read."""
    try:
        return bindings.observe_table(member, settings, with_query=with_query)
    except FedbucketError, OSError:  # an approver may lack access to the data
        return bindings.observe_table(member, settings, with_query=False)
