"""The steps of `fedbucket admit` for unfinished studies: name them, and withdraw the sites that cannot answer."""

from collections.abc import Sequence

import click

from fedbucket.aggregator.rounds import request_stop
from fedbucket.protocol import shell
from fedbucket.protocol.consortium.records import Members
from fedbucket.protocol.errors import AccessDenied
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.stores import Store
from fedbucket.studies.members.affected_studies import (
    Loss,
    describe_other_effects,
    list_losses,
    read_unfinished_studies,
    withdraw_site,
)
from fedbucket.ui.cli.brief import echo_lines, echo_notice, format_list
from fedbucket.ui.cli.terminal import is_interactive


def confirm_losses(
    store: Store, current: Members, members: Members, *, yes: bool, revokes_access: bool, named: Sequence[str] = ()
) -> list[Loss]:
    """Print the studies that a change affects, and return the losses to record; raises click.Abort.

    Args:
        revokes_access: whether a removed site loses its permissions through this command. Otherwise it can still
            answer, and so leaves its studies only after a confirmation.
        named: the sites of --remove and --replace. A run that failed may already have changed them in the list.
    """
    losses = []
    other_effects = []
    for name, settings in read_unfinished_studies(store, members.consortium).items():
        if settings is None:
            other_effects.append(f"{name}: not checked, as it needs a later version of fedbucket.")
            continue
        losses += list_losses(store, settings, members)
        other_effects += describe_other_effects(settings, current, members)
    echo_lines(format_list("Unfinished studies:", [*map(str, losses), *other_effects]))
    if yes:
        return losses

    # Without --yes, act only on the sites that this command changes.
    confirmed = [
        loss
        for loss in losses
        if loss.client in named or current.signing_keys.get(loss.client) != members.signing_keys.get(loss.client)
    ]
    if confirmed and is_interactive():
        click.confirm("Change the members, and withdraw these sites from the studies for good?", abort=True)
    elif not revokes_access:
        confirmed = [loss for loss in confirmed if loss.cause != "is removed"]
    for loss in losses:
        if loss not in confirmed:
            _warn_of_wait(loss, f"To withdraw it, run `fedbucket admit --parent {shell.quote(store.url)} --yes`.")
    return confirmed


def withdraw_sites(store: Store, losses: Sequence[Loss]) -> None:
    """Withdraw each site from its study. Without permission for that, stop a study that cannot continue, or warn."""
    for loss in losses:
        try:
            withdraw_site(store, loss)
        except AccessDenied, PermissionError:
            if loss.ends_study:
                request_stop(store, read_settings(store, loss.study))
                click.echo(f"{loss.study}: stop requested, as it cannot continue without {loss.client}.")
                continue
            stop = shell.join(["fedbucket", "stop", "--parent", store.url, "--study", loss.study])
            _warn_of_wait(loss, f"Run `fedbucket admit --yes` with permission to write in updates/, or `{stop}`.")
        else:
            click.echo(f"{loss.study}: {loss.client} is withdrawn.")


def _warn_of_wait(loss: Loss, remedy: str) -> None:
    echo_notice(Notice("silent-party", f"{loss.study} still waits for {loss.client}.", remedy=remedy))
