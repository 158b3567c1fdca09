"""The steps of `fedbucket admit` for a parent with cloud functions: permissions, and replies across clouds.

The *root* is the Terraform root module that `fedbucket invite --cloud` wrote to cloud/. A member's *Terraform card*
lists the public identities of its cloud functions, to which the root grants access.
"""

import json
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

import click

from fedbucket.deployment.cloud.machine_identities import (
    describe_login,
    list_identity_forms,
    make_machine_card,
    require_own_identities,
)
from fedbucket.deployment.cloud.terraform_cards import describe_identity
from fedbucket.deployment.cloud.terraform_recovery import list_pending_revocations
from fedbucket.deployment.cloud.terraform_root import FOLDER, Root
from fedbucket.files import replacing, write_file
from fedbucket.output_kinds import json_like, message_of
from fedbucket.protocol.consortium.invitations import Invitation
from fedbucket.protocol.consortium.records import Members, list_member_lists
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.stores import Store
from fedbucket.ui.cli.brief import echo_notice
from fedbucket.ui.cli.consortium.cloud_options import CloudOptions


def find_root(parent: str | None, consortium: str | None, options: CloudOptions) -> tuple[str, str | None, Root | None]:
    """Return the parent bucket, the consortium and its Terraform root; the root is None if `invite` wrote none."""
    root = Root(Path(FOLDER))
    record = root.read_record("parent")
    if record and record.bucket:
        matches_options = parent in (None, record.bucket) and consortium in (None, record.consortium)
        if matches_options:
            options.check_tools(root, record)
            options.recover(root, record)
            return record.bucket, record.consortium, root
    if parent is None:
        raise click.UsageError(
            "give --parent, or work in the folder in which `fedbucket invite --cloud` has finished. In a new folder, "
            "rerun that command with the same backend first"
        )
    if options.has_any_option:  # cloud options, such as --apply, need a root
        raise click.UsageError(f"{root.folder} is not a Terraform root that `fedbucket invite` wrote for {parent}")
    return parent, consortium, None


def add_machine_cards(
    cards: Mapping[str, dict[str, Any] | None],
    identities: Sequence[str],
    parent: str,
    members: Members,
    root: Root | None,
) -> dict[str, dict[str, Any] | None]:
    """Return `cards` with a Terraform card for each machine whose identity is known; raises SettingsError.

    Args:
        cards: the Terraform cards of the members that are being admitted; None for a member on its own hardware.
        identities: the values of --identity, as ID=IDENTITY.
    """
    existing = root.read_cards() if root else {}
    updated = dict(cards)
    for client, card in cards.items():
        if card is None and existing.get(client, {}).get("machine"):  # a renewed card keeps the machine's identity
            updated[client] = existing[client]
    for option in identities:
        client, _, identity = option.partition("=")
        if client not in members.signing_keys:
            raise SettingsError("--identity", [f"expected ID=IDENTITY with a member's id, got {option!r}"])
        card = (existing | updated).get(client)
        if card is not None and not card.get("machine"):
            raise SettingsError("--identity", [f"{client} has cloud functions, whose identity is on its card"])
        updated[client] = make_machine_card(parent, client, identity)
    all_cards = existing | updated
    require_own_identities(
        {client: card for client, card in all_cards.items() if card and client in members.signing_keys}
    )
    return updated


def warn_of_missing_identities(cards: Mapping[str, dict[str, Any] | None], parent: str) -> None:
    """Warn of each member without a Terraform card, to which an apply grants nothing."""
    forms = " or ".join(list_identity_forms(parent))
    for client, card in cards.items():
        if card is None:
            remedy = f"Run `fedbucket admit --identity {client}=IDENTITY --apply`, with its {forms}."
            echo_notice(
                Notice("cloud-setup", f"{client} runs on its own machine, and gets no access yet.", remedy=remedy)
            )


def list_unrevoked(root: Root | None, members: Members) -> list[str]:
    """Return the former members whose removal is not known to be applied."""
    if root is None:
        return []
    grantees = set(list_pending_revocations(root))
    if not root.read_variables().get("federations"):  # a stand-alone federation's clients need not be members
        grantees.update(root.read_cards())
    return sorted(grantees - members.signing_keys.keys())


def list_former_members(store: Store, members: Members) -> set[str]:
    """Return the sites that are only on earlier member lists."""
    sites: set[str] = set()
    for key in list_member_lists(store, members.consortium):
        sites.update(Members.from_bytes(store.read(str(key)), f"{key} in {store.url}").signing_keys)
    return sites - members.signing_keys.keys()


def warn_of_unrevoked(clients: Collection[str]) -> None:
    """Warn of each former member in `list_unrevoked`."""
    for client in clients:
        remedy = f"Run `fedbucket admit --remove {client} --apply`, or --finish if you have applied cloud/ yourself."
        echo_notice(Notice("cloud-setup", f"{client} is removed, but may still have access.", remedy=remedy))


def update_root(root: Root, cards: Mapping[str, dict[str, Any] | None], removed: Collection[str]) -> None:
    """Put the members' Terraform cards into the root; None stands for a member without a known identity."""
    for client in removed:
        root.delete_card(client)
        click.echo(f"{client}: the next apply revokes its permissions.")
    for client, card in cards.items():
        if card is None:
            root.delete_card(client)
        else:
            root.write_card(client, card)
            click.echo(f"{client}: the next apply grants its permissions to the {describe_identity(card)}.")
            # A member in Azure gets no inbox if it is in another Entra tenant than the parent.
            may_be_other_tenant = root.is_in_azure() and card["azure"] and card["inbox"] is None
            if may_be_other_tenant:
                click.echo(
                    f"If the site is in another tenant, its application {card['azure']['audience']} gets these "
                    f"permissions instead, and applying needs the Entra role Cloud Application Administrator."
                )


def export_cards(cards: Mapping[str, dict[str, Any]], out: Path) -> None:
    """Write the members' Terraform cards for a parent that keeps its own Terraform configuration."""
    for client, card in cards.items():
        out.mkdir(parents=True, exist_ok=True)
        path = out / f"{client}.json"
        text = json.dumps(card, indent=2) + "\n"
        write_file(path, text, json_like("a Terraform card", text))
        click.echo(f"Add {path} to your Terraform cards, and apply.")


def write_replies(root: Root, members: Members, parent: str) -> None:
    """Write a reply for each member whose cloud is not the parent's: an invitation with the member's access details."""
    # Terraform outputs a card from the parent for each member that was in the root at the last apply.
    reply_cards, parent_toml = root.read_outputs("cards", "settings")
    cards_in_root = root.read_cards()
    if reply_cards.keys() != cards_in_root.keys():
        raise root.not_applied()
    with replacing(root.folder / "parent.toml") as file:
        file.write_bytes(parent_toml.encode())
    grantees = ", ".join(sorted(reply_cards)) or "nobody"
    click.echo(f"The last apply granted permissions to: {grantees}.")

    for client, card in sorted(reply_cards.items()):
        machine = cards_in_root[client].get("machine")
        if machine:
            tenant = card["azure"]["tenant"] if card["azure"] else None
            click.echo(f"To log in on its machine, {client} must {describe_login(machine, tenant)}.")
        if card["access"] is None:  # a member in the parent's cloud needs no reply
            continue
        reply = Invitation(consortium=members.consortium, id=members.id, parent=parent, cloud=card).with_checksum()
        path = Path(f"{client}.reply.json")
        if not path.exists() or path.read_bytes() != reply.to_bytes():
            write_file(path, reply.to_bytes(), message_of("an earlier reply", reply.format))
            click.echo(f"Send {path} to {client}, which runs: fedbucket join {path} --apply")
