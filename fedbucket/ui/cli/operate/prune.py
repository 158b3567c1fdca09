"""`fedbucket prune`.

A *heartbeat* is a small object that each party of a consortium writes regularly, to show that it is still running.
"""

from collections.abc import Mapping, Sequence

import click

from fedbucket.deployment.self_hosted import deletion, retention
from fedbucket.protocol.consortium.heartbeats import list_old_heartbeats
from fedbucket.protocol.consortium.records import list_member_lists
from fedbucket.protocol.keys import UnmaskRequest, consortium_of
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.public import newest_model, read_settings
from fedbucket.protocol.stores import ObjectInfo, PrunableStore
from fedbucket.protocol.stores.shared_folder import open_shared
from fedbucket.reports.runs.client_buckets import is_client_file
from fedbucket.reports.runs.lookup import find_study_bucket, parent_bucket
from fedbucket.ui.cli.brief import echo_notice
from fedbucket.ui.cli.deletion_text import confirm_deletion, echo_remains
from fedbucket.ui.cli.naming import PARENT, NamingCommand, study_option
from fedbucket.ui.cli.terminal import plain_errors
from fedbucket.wording import count, ranges, series, size


@click.command(name="prune", cls=NamingCommand)
@PARENT
@study_option("The study. Without it, only old heartbeats are deleted.")
@click.option("--before", type=click.IntRange(min=1), metavar="N", help="Prune only the first N rounds.")
@click.option("--keep", type=click.IntRange(min=1), metavar="NUMBER", help="Keep this many of the latest rounds.")
@click.option("--delete", is_flag=True, help="Delete a finished study's models, results and updates for good.")
@click.option("--yes", is_flag=True, help="Skip the confirmation.")
def command(
    parent: str, federation: str | None, before: int | None, keep: int | None, yes: bool, delete: bool = False
) -> None:
    """Delete the updates of closed rounds, and a consortium's old heartbeats.

    URL is a shared bucket, or a run folder. The models and the rounds' records are kept, and so is each site's newest
    update until the run finishes, or for good in a consortium's private study. Deletions are recorded first in
    rounds/R/pruned.json. `fedbucket verify` then reports the round as "pruned", because its model cannot be recomputed.
    The unmasking requests of those rounds are deleted too. Rerun to resume after an interruption.

    --delete also erases old object versions. Only the settings and the decisions stay, and in a consortium's private
    study each site's newest update.
    """
    given_round_options = [value for value in (before, keep) if value is not None]
    if delete and (federation is None or given_round_options or "://" not in parent):
        raise click.UsageError("--delete needs a shared bucket's URL and --study, and takes no --before or --keep")
    if federation is None and given_round_options:
        raise click.UsageError("name the study to prune with --study NAME")
    if federation is not None and not delete and len(given_round_options) != 1:
        raise click.UsageError("pass either --before N or --keep NUMBER to select the rounds to prune")
    with plain_errors():
        if is_client_file(parent):
            raise click.UsageError("--parent: expected a shared bucket; a site runs `fedbucket client prune`")
        if federation is None:
            _prune_heartbeats(parent, yes)
        elif delete:
            _delete_study(parent, federation, yes)
        else:
            _prune_study(parent, federation, before, keep, yes)


def _delete_study(parent: str, federation: str, yes: bool) -> None:
    """Delete a finished study after a confirmation, and list what remains."""
    store, name = find_study_bucket(parent, federation)
    plan = deletion.plan_parent_deletion(store, name)
    remains = [
        "The settings, the decisions and the record of the ending. The name cannot be used again.",
        f"Each site's copies, until it runs `fedbucket client prune client.toml --study {name} --delete`.",
        "Reports, exports and models that anyone has saved, and the parties' logs.",
    ]
    dependents = deletion.list_dependent_studies(store, name)
    if dependents:
        remains.append(f"The final model inside {series(dependents)}: delete those studies too.")
    if plan.kept_updates and read_settings(store, name).secure_aggregation is None:
        remains.append("What the updates below reveal, within ε. They have no masks, and may give the final model.")
    contents = "its models, results and updates. A site that has not copied the final model yet will not get it."
    confirm_deletion(plan, store.url, contents, yes)
    deletion.delete_from_parent(store, plan)
    echo_remains(plan, store, remains)


def _prune_study(parent: str, federation: str, before: int | None, keep: int | None, yes: bool) -> None:
    """Remove a study's old updates, and the old heartbeats of its consortium if it has one."""
    store, name = find_study_bucket(parent, federation)
    if before is None:
        assert keep is not None, "either --before or --keep was given"
        closed_rounds = newest_model(store, name) or 0  # model n is written after n rounds
        before = closed_rounds - keep  # negative if fewer than `keep` rounds have closed
    consortium = consortium_of(name)
    consortiums = [consortium] if consortium else []
    _prune(store, name, before, consortiums, yes)


def _prune_heartbeats(parent: str, yes: bool) -> None:
    """Remove the old heartbeats of every consortium in a bucket or run folder."""
    store: PrunableStore
    if "://" in parent:
        store = open_shared(parent)
    else:
        store, _ = parent_bucket(parent, federation=None)
    # Only a consortium's folder has member lists.
    consortiums = [folder for folder in store.folders() if list_member_lists(store, folder)]
    if not consortiums:
        raise click.UsageError("name the study to prune with --study NAME")
    _prune(store, name=None, before=0, consortiums=consortiums, yes=yes)


def _prune(store: PrunableStore, name: str | None, before: int, consortiums: Sequence[str], yes: bool) -> None:
    """Remove the updates of `name` in rounds below `before`, and old heartbeats, after one confirmation."""
    updates_by_round = retention.list_removable_updates(store, name, before) if name else {}
    heartbeats = [info for consortium in consortiums for info in list_old_heartbeats(store, consortium)]
    requests = retention.list_removable_requests(store, name, before) if name else []
    if not updates_by_round and not requests and not heartbeats:
        if name:
            click.echo(
                f"nothing to remove: no closed round before model {max(before, 0)} has updates that can be pruned"
            )
        else:
            click.echo("nothing to remove: no party has more than its newest heartbeat")
        return

    _announce(store, name, updates_by_round, requests, heartbeats)
    if not yes:
        click.confirm("Remove them?", abort=True)

    for round_, updates in updates_by_round.items():
        assert name is not None, "only a named study has updates to remove"
        num_removed = retention.prune(store, name, round_, updates)
        click.echo(f"round {round_ + 1:>3}  {num_removed} removed")
    if name and requests:
        _remove_requests(store, name, requests)
    if heartbeats:
        num_removed = retention.remove_heartbeats(store, heartbeats)
        click.echo(f"heartbeats  {num_removed} removed")
        if num_removed < len(heartbeats):
            echo_notice(Notice("cloud-setup", "the bucket refuses to delete the others: check your permissions"))


def _announce(
    store: PrunableStore,
    name: str | None,
    updates_by_round: Mapping[int, Sequence[ObjectInfo]],
    requests: Sequence[ObjectInfo],
    heartbeats: Sequence[ObjectInfo],
) -> None:
    if updates_by_round:
        description = _describe_updates(updates_by_round)
        click.echo(f"{description} of {name} in {store.url} would be removed: models and the rounds' records stay")
    if requests:
        total = size(sum(request.size for request in requests))
        click.echo(f"{count(len(requests), 'unmasking request')} ({total}) of closed rounds would be removed")
    if heartbeats:
        click.echo(f"{count(len(heartbeats), 'old heartbeat')} would be removed: each party's newest stays")


def _remove_requests(store: PrunableStore, name: str, requests: Sequence[ObjectInfo]) -> None:
    num_removed = retention.remove_requests(store, requests)
    click.echo(f"requests  {num_removed} removed")
    if num_removed < len(requests):
        remedy = (
            f"Get the permission to delete objects under {UnmaskRequest.prefix(federation=name)}, and run this again."
        )
        echo_notice(Notice("cloud-setup", "The bucket refuses to delete the unmasking requests.", remedy=remedy))


def _describe_updates(updates_by_round: Mapping[int, Sequence[ObjectInfo]]) -> str:
    sizes = [update.size for updates in updates_by_round.values() for update in updates]
    update_noun = "updates" if len(sizes) > 1 else "update"
    round_noun = "round" if len(updates_by_round) == 1 else "rounds"
    numbers = [round_ + 1 for round_ in updates_by_round]
    return f"{len(sizes)} {update_noun} ({size(sum(sizes))}) of {round_noun} {ranges(numbers)}"
