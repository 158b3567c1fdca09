"""`fedbucket parent run`: run the aggregator on the coordinator's own machine."""

import logging
from contextlib import suppress
from pathlib import Path

import click

from fedbucket.deployment.runtime.parent_side import deployed
from fedbucket.deployment.self_hosted.parent_loop import (
    find_study,
    list_finished,
    report_federations,
    report_outcomes,
    run_parent,
)
from fedbucket.protocol.endings import FAILED
from fedbucket.protocol.errors import StoreUnavailable
from fedbucket.protocol.settings import ParentSettings, read_toml, validate
from fedbucket.ui.cli.naming import PARENT, NamingCommand
from fedbucket.ui.cli.polling import EVERY
from fedbucket.ui.cli.terminal import UNTIL, log_to_terminal, plain_errors

log = logging.getLogger(__name__)


@click.command(name="run", cls=NamingCommand)
@PARENT
@click.option("--once", is_flag=True, help="Poll once and exit, for cron.")
@EVERY
@UNTIL
def command(parent: str, once: bool, every: int | None, until: str | None = None) -> None:
    """Run the aggregator without cloud functions.

    URL is a shared bucket, for example on S3-compatible storage, or a parent.toml. Each poll records new updates,
    closes the rounds that are ready and aggregates them. It can run beside cloud functions, and it resumes after an
    interruption. With a consortium in the bucket it keeps polling for new studies, unless --once or --until is given.

    Exits with 0 when every study in the bucket has finished, and with 1 when all unfinished ones are blocked by errors
    that a retry cannot fix. With --once, exits with 1 if anything failed. A study that ended badly gives the exit
    status of `fedbucket status`: 1, or 4 if a site was never averaged.
    """
    log_to_terminal()
    with plain_errors():
        aggregator = deployed(_read_parent_settings(parent))  # opens the bucket, and deploys nothing
        # Note which studies have already finished, so that an old failure does not set a later study's exit status.
        finished_before = []
        with suppress(StoreUnavailable):  # `run_parent` reports an unavailable store, and retries
            finished_before = list_finished(aggregator.store)
            if until is not None and find_study(aggregator.store, until) is None:
                log.warning("%s: no such study was found yet; check the name after --until", until)
        has_succeeded = run_parent(aggregator, once=once, poll_seconds=every, until=until)
        if not has_succeeded:
            raise SystemExit(FAILED)

        awaited_study = None if until is None else find_study(aggregator.store, until)
        if awaited_study is None:
            exit_status = report_outcomes(aggregator.store, finished_before)
        elif awaited_study in list_finished(aggregator.store):
            exit_status = report_federations(aggregator.store, [awaited_study])
        else:
            return  # with --once, the study may still be running, or may not have started
        raise SystemExit(exit_status)


def _read_parent_settings(parent: str) -> ParentSettings:
    """Return the settings for `parent`, which is the path of a parent.toml or the URL of a bucket."""
    if Path(parent).is_file():
        content = read_toml(Path(parent))
    else:
        content = {"bucket": parent}
    return validate(ParentSettings, content, parent)
