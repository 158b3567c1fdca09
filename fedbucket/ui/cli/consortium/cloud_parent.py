"""The steps of `fedbucket admit` for a parent with cloud functions: permissions, and replies across clouds.

The *root* is the Terraform root module that `fedbucket invite --cloud` wrote to cloud/. A member's *Terraform card*
lists the public identities of its cloud functions, to which the root grants access.
"""

import json
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import click

from fedbucket.deployment.cloud.terraform_cards import describe_identity
from fedbucket.deployment.cloud.terraform_root import FOLDER, Root
from fedbucket.files import replacing
from fedbucket.protocol.consortium.invitations import Invitation
from fedbucket.protocol.consortium.records import Members
from fedbucket.ui.cli.consortium.cloud_options import CloudOptions


def find_root(parent: str | None, consortium: str | None, options: CloudOptions) -> tuple[str, str | None, Root | None]:
    """Return the parent bucket, the consortium and its Terraform root; the root is None if `invite` wrote none."""
    root = Root(Path(FOLDER))
    record = root.read_record("parent")
    if record and record.bucket:
        matches_options = parent in (None, record.bucket) and consortium in (None, record.consortium)
        if matches_options:
            return record.bucket, record.consortium, root
    if parent is None:
        raise click.UsageError("give --parent, or work in the folder in which `fedbucket invite --cloud` has finished")
    if options.has_any_option:  # cloud options, such as --apply, need a root
        raise click.UsageError(f"{root.folder} is not a Terraform root that `fedbucket invite` wrote for {parent}")
    return parent, consortium, None


def update_root(root: Root, cards: Mapping[str, dict[str, Any] | None], removed: Collection[str]) -> None:
    """Put the members' Terraform cards into the root; None stands for a member on its own hardware."""
    for client in removed:
        root.delete_card(client)
        click.echo(f"{client}: the next apply revokes its functions' permissions.")
    for client, card in cards.items():
        if card is None:
            root.delete_card(client)
            click.echo(f"{client} has no cloud functions: grant its own identity access to the bucket yourself.")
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
        with replacing(path) as file:
            file.write_text(json.dumps(card, indent=2) + "\n", encoding="utf-8")
        click.echo(f"Add {path} to your Terraform cards, and apply.")


def write_replies(root: Root, members: Members, parent: str) -> None:
    """Write a reply for each member whose cloud is not the parent's: an invitation with the member's access details."""
    # Terraform outputs a card from the parent for each member that was in the root at the last apply.
    reply_cards, parent_toml = root.read_outputs("cards", "settings")
    members_in_root = {path.stem for path in root.folder.glob("cards/*.json")}
    if reply_cards.keys() != members_in_root:
        raise root.not_applied()
    with replacing(root.folder / "parent.toml") as file:
        file.write_bytes(parent_toml.encode())
    grantees = ", ".join(sorted(reply_cards)) or "nobody"
    click.echo(f"The last apply granted permissions to: {grantees}.")

    for client, card in sorted(reply_cards.items()):
        if card["access"] is None:  # a member in the parent's cloud needs no reply
            continue
        reply = Invitation(consortium=members.consortium, id=members.id, parent=parent, cloud=card).with_checksum()
        path = Path(f"{client}.reply.json")
        if not path.exists() or path.read_bytes() != reply.to_bytes():
            with replacing(path) as file:
                file.write_bytes(reply.to_bytes())
            click.echo(f"Send {path} to {client}, which runs: fedbucket join {path} --apply")
