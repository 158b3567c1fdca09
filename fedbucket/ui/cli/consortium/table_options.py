"""The options of `join` and `offer` that declare which column of a table identifies a person."""

import click

from fedbucket.protocol import shell
from fedbucket.protocol.consortium.invitations import Invitation
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import read_client
from fedbucket.protocol.visible import escape_invisible
from fedbucket.studies.members.join_request import find_unconfirmed_person
from fedbucket.studies.members.joining import Draft
from fedbucket.studies.members.table_drafts import ask_about_persons
from fedbucket.ui.cli.brief import echo_notice
from fedbucket.ui.cli.consortium.deciding import confirm
from fedbucket.ui.cli.terminal import is_interactive

PERSON = click.option(
    "--person", metavar="COLUMN", help="The column that identifies a person. Studies that name another are refused."
)
SAME_PERSONS = click.option(
    "--same-persons", is_flag=True, help="Confirm that --person identifies persons as the ledger's other tables do."
)


def confirm_person(draft: Draft, invitation: Invitation, examples: int | None, *, asks: bool = True) -> Draft:
    """Return the draft with the invitation's person column, if the user confirms it for the card's count."""
    column = find_unconfirmed_person(draft, invitation)
    if column is None or examples is not None:
        return draft
    question = escape_invisible(f"Does the column {column!r} identify a person in your data?")
    if asks and is_interactive() and click.confirm(question, default=None):
        return draft.with_table_values({"person": column})
    remedy = f"If it does, run `join` again with --person {shell.quote(column)}, so that studies plan for your persons."
    echo_notice(
        Notice(
            "data-remark",
            f"The card counts rows, since you have not confirmed that {column!r} identifies a person.",
            remedy=remedy,
        )
    )
    return draft


def confirm_same_persons(draft: Draft, is_confirmed: bool) -> None:
    """Ask the user to confirm that two tables identify persons in the same way, if the draft newly declares that."""
    saved_settings = read_client(draft.path) if draft.path.exists() else None
    question_text = ask_about_persons(saved_settings, draft)
    if question_text is not None:
        confirm(escape_invisible(question_text), "--same-persons", is_confirmed, is_interactive())
