"""The steps of `fedbucket join` for a member with cloud functions: before Terraform is applied, and after.

The *root* is the Terraform root module that fedbucket writes to cloud/. Its *record* names the cloud and the consortium
that it was written for. The *draft* is the member's client.toml before it is written. A party's *Terraform card* lists
its public cloud identities, which the other party needs in order to grant it access.
"""

import os
import tomllib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import click

from fedbucket.deployment.cloud.account_setup import OwnBucket
from fedbucket.deployment.cloud.member_package import (
    add_encoder_requirements,
    add_reader_requirements,
    add_tasks,
    build_package,
    undoing_on_error,
)
from fedbucket.deployment.cloud.terraform_cards import check_parent_card, describe_identity
from fedbucket.deployment.cloud.terraform_recovery import start_baseline
from fedbucket.deployment.cloud.terraform_root import Record, Root
from fedbucket.deployment.cloud.terraform_variables import (
    data_variables,
    job_variables,
    merge_variables,
    require_one_data_bucket,
    scratch_variables,
)
from fedbucket.learners.built_in import BUILT_IN
from fedbucket.learners.kinds import kind_named
from fedbucket.protocol.consortium.invitations import Card, Invitation
from fedbucket.protocol.errors import FedbucketError, SettingsError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import read_client
from fedbucket.protocol.visible import escape_invisible
from fedbucket.studies.members.joining import Draft, second_budget_error
from fedbucket.studies.members.ledger_index import LedgerIndex, identifying_digests
from fedbucket.ui.cli.brief import echo_notice
from fedbucket.ui.cli.consortium import cloud_budget, cloud_setup
from fedbucket.ui.cli.consortium.cloud_options import CloudOptions

_HEADING = "# The functions' settings, as deployed. To change them, edit {source} and rerun `join` with --apply.\n"
_REPLACED_TABLE = Notice(
    "table-changed",
    "If this table differs from the last upload, your site stops answering the studies that it has approved.",
    remedy="Upload only between studies.",
)


class _Upload(NamedTuple):
    """A local table, and where --upload puts it."""

    table: Path
    bucket: OwnBucket
    key: str

    @property
    def url(self) -> str:
        return f"{self.bucket.url}/{self.key}"


def plan_root(
    root: Root, record: Record, draft: Draft, invitation: Invitation, options: CloudOptions
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the root's variables and the parent's Terraform card; raises SettingsError. No file is written."""
    if options.upload:
        draft = draft.with_table_values({"data": _plan_upload(root, record, draft, options).url})
    settings = draft.settings
    parent_card = check_parent_card(invitation, settings.id, root.read_card(record.consortium))
    existing = root.read_variables()
    # The random bytes make the names of Azure resources globally unique.
    variables = merge_variables(record, existing, options.placement, settings.id, os.urandom, root.may_hold_storage)
    variables |= job_variables(record, existing, options.job, options.registry)
    variables |= scratch_variables(record, variables, options.job_scratch)
    require_one_data_bucket(settings)
    return variables | data_variables(record, settings.data, settings.encoder), parent_card


def _plan_upload(root: Root, record: Record, draft: Draft, options: CloudOptions) -> _Upload:
    draft.folder.mkdir(parents=True, exist_ok=True)  # the table's relative path leads through it
    table = draft.folder / draft.table_settings.data
    bucket = cloud_setup.choose_bucket(root, record, options.placement, draft.settings.id, "data")
    return _Upload(table, bucket, cloud_setup.name_upload(table))


def _upload_table(root: Root, record: Record, draft: Draft, options: CloudOptions) -> Draft:
    """Return the draft with the URL of its table's copy. Only a command that applies the root uploads that copy."""
    upload = _plan_upload(root, record, draft, options)
    earlier = read_client(draft.path).list_tables().get(draft.table) if draft.path.exists() else None
    if earlier is not None and "://" in earlier.data and earlier.data != upload.url:
        echo_notice(_REPLACED_TABLE)
        if not earlier.data.startswith(f"{upload.bucket.url}/"):
            click.echo(escape_invisible(f"Any copy at {earlier.data} stays. Delete it once no study uses it."))
    LedgerIndex.of_user(os.environ).record_copy(upload.url, upload.table)
    if options.applies:
        cloud_setup.upload_table(upload.table, upload.bucket, upload.key, auto_approve=options.auto_approve)
    else:
        click.echo(escape_invisible(f"With --apply, {cloud_setup.describe_upload(upload.table, upload.bucket)}"))
    return draft.with_table_values({"data": upload.url})


def require_no_other_ledger(root: Root, draft: Draft, client: Path) -> None:
    """Raise LedgerError if the table has a ledger elsewhere, before anything is uploaded or applied."""
    settings = draft.table_settings
    if settings.budget is None:
        return
    indexed = LedgerIndex.of_user(os.environ).find(identifying_digests(draft.folder, settings.data))
    if not indexed:
        return
    own_state = _find_own_state(root, client)
    for ledger in indexed:
        if ledger.state != own_state:
            raise second_budget_error(
                f"these data already have a privacy ledger in {ledger.state}, which this deployment cannot use. "
                f"Keep studying them with {ledger.client}",
                outcome="Nothing was uploaded or applied. Any bucket from --create-backend stays",
            )


def _find_own_state(root: Root, client: Path) -> str | None:
    """Return the URL of the deployment's private state, if it has one yet."""
    if client.exists():
        return read_client(client).state
    if root.read_record("client") is None or not root.may_hold_storage():
        return None
    deployed_text = root.read_all_outputs().get("settings", {}).get("value", "")  # of a recovered deployment
    state: str | None = tomllib.loads(deployed_text).get("state")
    return state


def write_root(root: Root, record: Record, draft: Draft, invitation: Invitation, options: CloudOptions) -> None:
    """Write the root with the functions' settings, the parent's card and the package."""
    variables, parent_card = plan_root(root, record, draft, invitation, options)
    table = invitation.table
    schema_has_encoder = table is not None and table.encoder is not None
    needs_encoders = options.encoders or bool(draft.settings.encoder) or schema_has_encoder
    needs_torch = needs_encoders
    if not needs_torch and table is not None:
        needs_torch = kind_named(table.model).needs_torch
    tasks = list(options.tasks)
    if needs_torch:
        tasks.append(BUILT_IN["table"])  # packaging this task brings in PyTorch

    with undoing_on_error(root.folder):
        add_tasks(root.folder, tasks, options.requirements)
        if needs_encoders:
            add_encoder_requirements(root.folder)
        add_reader_requirements(root.folder, draft.settings)
        build_package(root.folder, record.cloud, options.libraries, click.echo, has_job=bool(variables.get("job")))
        if options.upload:  # last, so that a table is uploaded only after every check
            draft = _upload_table(root, record, draft, options)
    start_baseline(root, record)
    root.write(record, variables)
    root.write_card(record.consortium, parent_card)
    draft.write()
    identity = describe_identity(parent_card)
    click.echo(escape_invisible(f"The coordinator's {identity} may create and read tickets in your inbox."))
    both_use_azure = record.cloud == "azure" and bool(parent_card["azure"])
    if both_use_azure:
        click.echo(
            "If the coordinator is in another tenant, you get no inbox, and the apply registers an application for "
            "your functions. That needs the Entra role Application Developer, unless all users may register "
            "applications."
        )


def read_deployment(root: Root, record: Record, client: Path) -> tuple[Draft, dict[str, Any]]:
    """Return the deployed settings as a draft of the file `client`, and the member's Terraform card."""
    deployed_text, cards = root.read_outputs("settings", "cards")
    source = root.folder / "client.toml"
    # The deployed settings contain the text of `source`, unless that file has changed since the last apply.
    is_applied = record.consortium in cards and source.read_bytes().decode("utf-8-sig") in deployed_text
    if not is_applied:
        raise root.not_applied()
    return Draft(client, _HEADING.format(source=source) + deployed_text), cards[record.consortium]


def refuse_changes(root: Root, client: Path, draft_from: Callable[[Path], Draft]) -> None:
    """Raise FedbucketError for an option that changes the deployed id or budget. It names the file to edit."""
    try:
        draft_from(client)
    except SettingsError as error:
        remedy = f"{client} is only a copy: make lasting changes in {root.folder / 'client.toml'}"
        raise FedbucketError(f"{error}\n{remedy}") from error


def warn_of_larger_budget(root: Root, deployed: Draft) -> None:
    """Warn if the deployed settings replace a file with a smaller budget. A user may have edited that copy."""
    cloud_budget.confirm_budget(root, deployed.settings, [deployed.path], asks=False)


def check_existing_client_file(root: Root, client: Path) -> None:
    """Raise SettingsError if the file `client` exists without a Terraform root.

    A new deployment would get a new privacy ledger, and so forget the charges in the ledger that this file names.
    """
    if client.exists() and root.read_record("client") is None:
        problem = (
            "exists, and --cloud would create new private state without its privacy ledger. For data that were never "
            "used, join in an empty folder. Otherwise add the consortium to your own Terraform configuration"
        )
        raise SettingsError(str(client), [problem])


def list_next_steps(root: Root, record: Record, card: Card, out: Path, client: str) -> Iterator[str]:
    """Yield a member's next steps after its deployment."""
    parent_card = root.read_card(record.consortium) or {}
    # "access" comes only with the coordinator's reply. If it is there, the member has already sent its card.
    if parent_card.get("access") is None:
        yield f"\nSend {out} to the coordinator. All members see your id and {card.member.examples} declared examples."
        is_parent_in_other_cloud = parent_card.get(record.cloud) is None
        if is_parent_in_other_cloud:
            yield "The coordinator is in the other cloud, and will reply. Then run `fedbucket join REPLY --apply`."
    if card.member.inbox is None:
        yield "You have no inbox, so your deployment polls while a study runs. That waiting is billed."
    yield f"Decide on each study with `fedbucket approve {client}`."
