"""`fedbucket admit`."""

from collections.abc import Iterator
from pathlib import Path

import click

from fedbucket.deployment.cloud.s3_policies import s3_policies
from fedbucket.deployment.cloud.terraform_cards import check_client_card
from fedbucket.files import write_file
from fedbucket.output_kinds import json_like
from fedbucket.protocol.consortium.invitations import read_card
from fedbucket.protocol.consortium.records import Members, list_member_lists
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.stores import open_store
from fedbucket.studies.members.membership import change_members, describe_changes, find_consortium, publish_members
from fedbucket.ui.cli.brief import echo_lines, echo_notice
from fedbucket.ui.cli.consortium import cloud_parent
from fedbucket.ui.cli.consortium.admit_studies import confirm_losses, withdraw_sites
from fedbucket.ui.cli.consortium.cloud_options import TERRAFORM, CloudOptions, with_cloud_options
from fedbucket.ui.cli.terminal import FILE, plain_errors


@click.command(name="admit")
@click.argument("cards", type=FILE, nargs=-1, metavar="[CARD]...")
@click.option("--parent", metavar="URL", help="The shared bucket  [default: the one that `invite --cloud` created]")
@click.option("--consortium", metavar="NAME", help="The consortium, if the bucket holds several.")
@click.option("--replace", "replaced", multiple=True, metavar="ID", help="Accept a new signing key for this member.")
@click.option("--remove", "removed", multiple=True, metavar="ID", help="Remove this member.")
@click.option(
    "--identity",
    "identities",
    multiple=True,
    metavar="ID=IDENTITY",
    help="Cloud: the Google or Entra identity of a member on its own machine, such as vale=user:EMAIL. Repeatable.",
)
@click.option(
    "--out",
    type=click.Path(file_okay=False, path_type=Path),
    default="policies",
    show_default=True,
    help="The folder for each party's S3 policy or Terraform card.",
)
@click.option("--yes", is_flag=True, help="Withdraw removed and replaced members from unfinished studies unasked.")
@with_cloud_options(*TERRAFORM)
def command(
    cards: tuple[Path, ...],
    parent: str | None,
    consortium: str | None,
    replaced: tuple[str, ...],
    removed: tuple[str, ...],
    out: Path,
    deployment: CloudOptions,
    identities: tuple[str, ...] = (),
    yes: bool = False,
) -> None:
    """Admit members to a consortium, or remove them.

    Each CARD is a file that `fedbucket join` wrote. Verifies all cards, publishes the next member list and prints its
    fingerprint. A member's newer card updates its declared examples and its inbox. First names the unfinished studies
    that the change affects. Without arguments, prints the current list.

    After `invite --cloud`, also updates the permissions in the Terraform root, and once that is applied, writes a reply
    for each member in the other cloud.
    """
    with plain_errors(extra="secure"):
        verified_cards = [read_card(path) for path in cards]
        terraform_cards = {card.member.id: check_client_card(card) for card in verified_cards if card.cloud is not None}
        # The *root* is the Terraform folder that `invite --cloud` wrote. It is None if there is none for this bucket.
        parent, consortium, terraform_root = cloud_parent.find_root(parent, consortium, deployment)
        store = open_store(parent)
        # Default to the first card's consortium, if that exists in this bucket.
        if consortium is None and verified_cards and list_member_lists(store, verified_cards[0].consortium):
            consortium = verified_cards[0].consortium
        current = find_consortium(store, consortium)
        unrevoked = cloud_parent.list_unrevoked(terraform_root, current)
        already_removed = set(unrevoked)
        if terraform_root is not None and removed:  # removing a site again completes a command that failed
            already_removed |= cloud_parent.list_former_members(store, current)
        newly_removed = [client for client in removed if client not in already_removed]
        members = change_members(current, verified_cards, replaced, newly_removed)
        for client in replaced:
            if current.signing_keys.get(client) == members.signing_keys.get(client):
                sentence = f"--replace {client} replaces nothing: this card has the key that is already admitted."
                echo_notice(Notice("data-doubt", sentence, remedy="If that key is lost, ask for the site's new card."))
        # A member without cloud functions has no Terraform card, and maps to None.
        updates = {card.member.id: terraform_cards.get(card.member.id) for card in verified_cards}
        updates = cloud_parent.add_machine_cards(updates, identities, parent, members, terraform_root)
        losses = confirm_losses(
            store, current, members, yes=yes, revokes_access=deployment.auto_approve, named=[*removed, *replaced]
        )
        policies = _write_policies(parent, members, out)
        publish_members(store, current, members)
        withdraw_sites(store, losses)
        echo_lines(_describe_admission(current, members, policies, has_terraform_root=terraform_root is not None))

        if terraform_root is None:
            cloud_parent.export_cards({client: card for client, card in updates.items() if card}, out)
        elif updates or removed or deployment.has_any_option:
            cloud_parent.update_root(terraform_root, updates, removed)
            cloud_parent.warn_of_missing_identities(updates, parent)
            is_applied = deployment.apply_root(
                terraform_root, finishing="fedbucket admit", revoked=updates.keys(), sets_alerts=False
            )
            if is_applied:
                cloud_parent.write_replies(terraform_root, members, parent)
        else:
            cloud_parent.warn_of_unrevoked(unrevoked)


def _write_policies(parent: str, members: Members, out: Path) -> list[Path]:
    """Write each party's access policy, and return the files. There are none unless `parent` is an S3 bucket."""
    policies = {out / name: text for name, text in s3_policies(parent, members).items()}
    for path, text in policies.items():
        out.mkdir(parents=True, exist_ok=True)
        write_file(path, text, json_like("an access policy", text))
    return list(policies)


def _describe_admission(
    current: Members, members: Members, policies: list[Path], has_terraform_root: bool
) -> Iterator[str]:
    member_lines = describe_changes(current, members)
    yield from member_lines
    if not member_lines:
        yield f"{members.consortium} has no members yet."
    yield f"\nfingerprint: {members.fingerprint}"
    if members.sha256 != current.sha256:
        yield "Members compare it among themselves, not through you, before they approve the next study."
    yield "Every member can read every study's settings and models, including studies in which it takes no part."
    former_members = sorted(current.signing_keys.keys() - members.signing_keys.keys())
    if former_members and not has_terraform_root:
        names = ", ".join(former_members)
        yield f"Revoke the bucket permissions of {names}: removal from the list does not revoke them."
    if policies:
        yield "\nAttach each policy to that party's access key:"
        for path in policies:
            yield f"  {path}"
