"""`fedbucket client prune`."""

from collections.abc import Iterator
from pathlib import Path

import click

from fedbucket.client.blocks import ClientBlocks
from fedbucket.client.consortium.approvals import has_ended
from fedbucket.client.consortium.bindings import find_bound_table
from fedbucket.client.consortium.budgets import ledger_for
from fedbucket.client.private_state import open_state, require_state
from fedbucket.deployment.runtime.client_side import parent_url
from fedbucket.deployment.self_hosted import deletion, retention
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.records import list_studies
from fedbucket.protocol.errors import AccessDenied, RunStopped
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings import ClientSettings, read_client
from fedbucket.protocol.stores import PrunableStore, Store, exists, open_store
from fedbucket.reports.runs.client_buckets import list_own_studies, open_federation, select_federation
from fedbucket.studies.approve.decisions import is_known_to_be_over
from fedbucket.studies.members.member_access import open_member
from fedbucket.ui.cli.brief import echo_lines
from fedbucket.ui.cli.deletion_text import confirm_deletion, echo_remains
from fedbucket.ui.cli.naming import study_option
from fedbucket.ui.cli.terminal import FILE, plain_errors
from fedbucket.wording import ranges, size


@click.command(name="prune")
@click.argument("client", type=FILE)
@study_option("The study to delete.")
@click.option("--delete", is_flag=True, help="Delete the site's models and copies of an ended study for good.")
@click.option("--yes", is_flag=True, help="Skip the confirmation.")
def command(client: Path, yes: bool, federation: str | None = None, delete: bool = False) -> None:
    """Delete the site's copies of old updates, embeddings and checkpoints.

    CLIENT is a client.toml with `state`, and with `parent` in every agreement. The copies (releases) of closed rounds
    are marked as pruned in the privacy ledger and then deleted. The ledger and each study's newest release are kept. A
    relayed member's study is pruned once it has ended. Embeddings and checkpoints are deleted for every study that has
    ended, or that the site has left. Rerun to resume after an interruption.

    --delete also deletes one study's masking key and models, in private state and in models/ beside CLIENT, and erases
    old object versions. Its charges stay.
    """
    if delete != (federation is not None):
        raise click.UsageError("expected --study NAME and --delete together, or neither")
    with plain_errors():
        settings = read_client(client)
        state = require_state(client, settings)
        retention.remove_abandoned_files(state)
        if federation is not None:
            _delete_study(client, settings, state, federation, yes)
            return
        _prune_working_files(client, settings, state, yes)
        for name, parent, dataset in _list_federations(settings, str(client)):
            releases = retention.list_removable_releases(state, parent, name)
            if not releases:
                click.echo(f"{name}: nothing to remove")
                continue
            total_size = size(sum(info.size for info in releases.values()))
            rounds = ranges([round_ + 1 for round_ in releases])
            click.echo(f"{name}: {len(releases)} released ({total_size}), of rounds {rounds}, would be removed")
            if not yes:
                click.confirm("Remove them?", abort=True)
            retention.prune_releases(state, dataset, releases.values())
            click.echo(f"{name}: {len(releases)} removed")


def _delete_study(path: Path, settings: ClientSettings, state: PrunableStore, study: str, yes: bool) -> None:
    """Delete the site's copies of a study. A former member can do so without access to the shared bucket."""
    names = [agreement.federation for agreement in settings.agreement]
    for membership in settings.consortium:
        names += list_studies(state, membership.name)
    name = select_federation(names, study, str(path))
    if _is_running(path, settings, name):
        raise RunStopped(f"{name} has not ended here: wait, or leave it with `fedbucket withdraw`. Nothing was deleted")
    dataset = _find_ledger(path, settings, state, name) if keys.consortium_of(name) else settings.dataset
    plan = deletion.plan_client_deletion(state, name)
    model_files = sorted((path.parent / "models" / name).rglob("*.safetensors"))
    echo_lines(f"{file} would be deleted" for file in model_files)
    confirm_deletion(plan, state.url, "its models, releases, embeddings, checkpoints and any masking key.", yes)

    remaining_key = _delete_masking_key(settings, state, name)
    ClientBlocks(settings).delete(name)
    for file in model_files:
        file.unlink()
    deletion.delete_from_client(state, plan, dataset)  # last, so that a refusal by the bucket preserves nothing else
    remains = [
        "The ledger's charges, the settings, your decision and your table.",
        "The rounds' records without weights: tickets, attempts, rejections and answers to unmasking requests.",
        f"The coordinator's copies, until it runs `fedbucket prune --study {name} --delete`.",
        "Reports, models that you saved elsewhere, and later studies that continue or validate this model.",
    ]
    if remaining_key:
        remains.append(remaining_key)
    echo_remains(plan, state, remains)


def _delete_masking_key(settings: ClientSettings, state: Store, study: str) -> str | None:
    """Delete the study's masking key. If it may remain, return a sentence that says so."""
    agreement = settings.agreement_on(study)
    if agreement is not None and agreement.key is not None:
        return f"Your masking key {agreement.key}, which may serve other studies. Delete it once none uses it."
    if agreement is not None or settings.masking_keys is None:
        return None
    try:
        deletion.delete_masking_key(open_state(settings.masking_keys, settings.identity), study)
    except AccessDenied:
        if not settings.masking_keys.startswith("az://"):
            raise
        # In Azure, only the functions have access to the keys. They delete a study's key before they close it.
        if not exists(state, str(keys.Closed(study))):
            return f"Any masking key in {settings.masking_keys}, until your functions next run. You may not delete it."
    return None


def _prune_working_files(path: Path, settings: ClientSettings, state: PrunableStore, skip_confirmation: bool) -> None:
    """Delete the embeddings and checkpoints of each study in which the client no longer takes part."""
    for folder in list(state.folders()):
        for name, files in retention.list_working_files(state, folder).items():
            if _is_running(path, settings, name):
                continue
            total_size = size(sum(info.size for info in files))
            click.echo(f"{name}: its embeddings and checkpoints ({total_size}) would be removed")
            if not skip_confirmation:
                click.confirm("Remove them?", abort=True)
            retention.remove_files(state, files)
            click.echo(f"{name}: embeddings and checkpoints removed")


def _is_running(path: Path, settings: ClientSettings, name: str) -> bool:
    """Return whether the client may still answer a round of a federation."""
    if settings.membership_of(keys.consortium_of(name)) is not None:
        member = open_member(path)
        if has_ended(member, name):  # by the member's own records: it may have left the study
            return False
        return not is_known_to_be_over(member, name)  # by the study's state
    if settings.agreement_on(name) is None:
        return False
    store = open_federation(settings, name, str(path))
    return not exists(store, str(keys.Finished(name)))


def _list_federations(settings: ClientSettings, source: str) -> Iterator[tuple[str, Store, str]]:
    """Yield the name of each of the client's studies, the bucket with its models, and the name of its ledger.

    Args:
        source: the path of client.toml.
    """
    for agreement in settings.agreement:
        yield agreement.federation, open_store(parent_url(agreement, source), settings.identity), settings.dataset
    for name in list_own_studies(settings):  # those of the client's consortiums
        store = open_federation(settings, name, source)
        yield name, store, _find_ledger(Path(source), settings, store, name)


def _find_ledger(path: Path, settings: ClientSettings, store: Store, study: str) -> str:
    """Return the name of the ledger that paid for a consortium's study, whose settings are in `store`."""
    # An approval records the study's table and its ledger. Approvals by older versions of fedbucket do not.
    bound_table = find_bound_table(open_member(path), study)
    if bound_table:
        return bound_table.ledger
    return ledger_for(settings, read_settings(store, study))
