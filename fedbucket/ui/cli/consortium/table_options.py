"""The options of `join` and `offer` that declare which column of a table identifies a person."""

import click

from fedbucket.protocol.settings import read_client
from fedbucket.protocol.visible import escape_invisible
from fedbucket.studies.members.joining import Draft
from fedbucket.studies.members.table_drafts import ask_about_persons
from fedbucket.ui.cli.consortium.deciding import confirm
from fedbucket.ui.cli.terminal import is_interactive

PERSON = click.option(
    "--person", metavar="COLUMN", help="The column that identifies a person. Studies that name another are refused."
)
SAME_PERSONS = click.option(
    "--same-persons", is_flag=True, help="Confirm that --person identifies persons as the ledger's other tables do."
)


def confirm_same_persons(draft: Draft, is_confirmed: bool) -> None:
    """Ask the user to confirm that two tables identify persons in the same way, if the draft newly declares that."""
    saved_settings = read_client(draft.path) if draft.path.exists() else None
    question_text = ask_about_persons(saved_settings, draft)
    if question_text is not None:
        confirm(escape_invisible(question_text), "--same-persons", is_confirmed, is_interactive())
