"""The confirmation and the closing list of `prune --delete` and `client prune --delete`."""

from collections.abc import Iterator, Sequence

import click

from fedbucket.deployment.self_hosted.deletion import DeletionPlan
from fedbucket.deployment.self_hosted.erasure import describe_soft_deletion
from fedbucket.protocol import keys
from fedbucket.protocol.stores import Store
from fedbucket.ui.cli.brief import echo_lines, format_list
from fedbucket.wording import count, size


def confirm_deletion(plan: DeletionPlan, url: str, contents: str, yes: bool) -> None:
    """Print what would be deleted, and ask unless `yes`; raises click.Abort."""
    total_size = size(sum(info.size for info in plan.removed))
    click.echo(f"{plan.federation}: {count(len(plan.removed), 'object')} ({total_size}) in {url} would be deleted:")
    click.echo(f"  {contents}")
    old_sizes = [version.size for version in plan.versions if version.size and not version.is_current]
    if old_sizes:
        click.echo(f"  So would {count(len(old_sizes), 'old version')} ({size(sum(old_sizes))}) of pruned objects.")
    if not yes:
        click.confirm("Delete them for good?", abort=True)


def format_remains(plan: DeletionPlan, url: str, others: Sequence[str]) -> Iterator[str]:
    """Yield what remains after a deletion. `others` describes what is particular to the party."""
    yield from format_list(f"{plan.federation} is deleted. What remains:", others)
    if plan.kept_updates:
        yield "  Each site's newest noised update, which detects a restored ledger. Erase it only with that ledger:"
        yield from (f"    {key}" for key in plan.kept_updates)
    if url.startswith("file:"):
        yield "  Your backups and snapshots of this folder."
    else:
        yield "  Your backups and replicas of this bucket."


def echo_remains(plan: DeletionPlan, store: Store, others: Sequence[str]) -> None:
    """Print what remains after a complete deletion, including what the bucket keeps."""
    soft_deletion = describe_soft_deletion(store, str(keys.Deleted(plan.federation)))
    remains = [*others, soft_deletion] if soft_deletion else others
    echo_lines(format_remains(plan, store.url, remains))
