"""Helpers for the commands that record a member's decision: naming the approver, and asking for confirmation."""

import getpass

import click

from fedbucket.protocol.errors import ConsentRefused

APPROVER = click.option("--approver", metavar="NAME", help="Who decides, for your own records  [default: login name]")


def name_approver(given: str | None) -> str:
    """Return the given name, or else the login name."""
    try:
        return given or getpass.getuser()
    except KeyError, OSError:  # a container's user may have no name
        return "unknown"


def confirm(question: str, flag: str, is_given: bool, can_ask: bool) -> None:
    """Raise ConsentRefused or click.Abort unless the user confirms, with a flag or at a prompt.

    Args:
        flag: the option that confirms in advance, such as "--yes".
        is_given: whether the user has passed that option.
        can_ask: whether a prompt is possible.
    """
    if is_given:
        return
    if not can_ask:
        raise ConsentRefused(f"nothing was recorded. {question} Confirm with {flag}")
    click.confirm(question, abort=True)
