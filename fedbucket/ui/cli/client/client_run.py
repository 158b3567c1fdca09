"""`fedbucket client run`: take part from the site's own machine.

A `Participation` answers the *stand-alone* studies: those outside any consortium, each with an `[[agreement]]` in
client.toml. A `MemberLoop` answers the studies of the site's consortiums.

*Blocks* are the pieces of a large table that the client stores while a study runs.
"""

import logging
import os
import signal
import threading
import time
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from types import FrameType

import click

from fedbucket.client.rounds import Client
from fedbucket.deployment.runtime.client_side import deployed, member_of
from fedbucket.deployment.runtime.table_copies import delete_unused_blocks
from fedbucket.deployment.self_hosted.client_loop import Participation
from fedbucket.deployment.self_hosted.final_model import save_final_model
from fedbucket.deployment.self_hosted.health import Health, HealthFolder, Pauses, Problem, list_watched_files
from fedbucket.deployment.self_hosted.polling import SHORTEST_PAUSE, Pacing, WatchedFile
from fedbucket.extras import require_extra
from fedbucket.learners.built_in import BUILT_IN, task_file
from fedbucket.learners.kinds import kind_of, task_needs_torch
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.heartbeats import HeartbeatSender
from fedbucket.protocol.endings import FAILED
from fedbucket.protocol.errors import FedbucketError, SettingsError
from fedbucket.protocol.settings import ClientSettings, FederationSettings, read_client
from fedbucket.protocol.settings.federation_fields import EXTERNAL
from fedbucket.protocol.visible import escape_invisible
from fedbucket.scratch import scratch_root, temporary_folder
from fedbucket.ui.cli.client.client_evaluate import evaluate, format_evaluation
from fedbucket.ui.cli.operate.console import PORT, serve_in_child_process
from fedbucket.ui.cli.polling import EVERY
from fedbucket.ui.cli.signals import handle_signal
from fedbucket.ui.cli.terminal import FILE, UNTIL, log_to_terminal, plain_errors, watch_for_shutdown

log = logging.getLogger(__name__)

_EXIT_TERMINATED = 143  # the shell's exit status after SIGTERM
_sigterm_arrived = threading.Event()


@click.command(name="run")
@click.argument("client", type=FILE)
@click.option("--once", is_flag=True, help="Answer the open rounds and exit, for cron.")
@EVERY
@click.option(
    "--out",
    type=click.Path(file_okay=False, path_type=Path),
    help="The folder for final models  [default: models/ beside CLIENT]",
)
@UNTIL
@click.option("--console", is_flag=True, help="Also serve `fedbucket console`, and print its link.")
@click.option("--console-port", type=PORT, default=0, help="The console's port on 127.0.0.1  [default: a free one]")
@click.option(
    "--console-origin", metavar="URL", help="The https address under which your own proxy serves the console."
)
def command(
    client: Path,
    once: bool,
    every: int | None,
    out: Path | None,
    until: str | None = None,
    console: bool = False,
    console_port: int = 0,
    console_origin: str | None = None,
) -> None:
    """Take part in all agreed studies from this machine.

    CLIENT is a client.toml with `state`, and with `parent` in every agreement. Only outbound connections are made. When
    a study ends, its model is saved in OUT/FEDERATION and, without --once, evaluated. Rerun to resume after an
    interruption. A member of a consortium keeps polling for new studies, unless --once or --until is given. A changed
    CLIENT applies from the next poll.

    Exits with 0 when all studies have finished, 1 if one was refused or ended without a usable model, 4 if all of the
    site's rounds in one were rejected or skipped, 130 after Ctrl-C and 143 after SIGTERM. With --once, also exits with
    1 on failure, 4 if the last round was skipped or not averaged, and 75 if SIGTERM paused training at a checkpoint.
    """
    if console and once:
        raise click.UsageError("expected --once or --console: the console stops when this command exits")
    has_console_options = bool(console_port or console_origin)
    if has_console_options and not console:
        raise click.UsageError("--console-port and --console-origin need --console")
    log_to_terminal()
    _sigterm_arrived.clear()
    handle_signal(signal.SIGTERM, _handle_sigterm)
    console_server: AbstractContextManager[None] = nullcontext()
    if console:
        console_server = serve_in_child_process(client, console_port, console_origin)
    out = out or client.resolve().parent / "models"

    with plain_errors():
        try:
            scratch = scratch_root(read_client(client).scratch)
            with _open_health(client).mark_running(), console_server, temporary_folder(scratch) as downloads:
                status = _participate(client, downloads, once, every, out, until)
        except _Terminated:
            click.echo("terminated; rerun the command to resume", err=True)
            raise SystemExit(_EXIT_TERMINATED) from None
        raise SystemExit(status)


def _participate(client: Path, downloads: Path, once: bool, every: int | None, out: Path, until: str | None) -> int:
    """Take part, and start again whenever the settings change. Nothing is sent while changed settings are invalid."""
    watched = WatchedFile(client)
    status = _run(watched, downloads, once, every, out, until)  # invalid settings at the start end the command
    while status is None:  # the settings have changed
        log.info("%s has changed: continuing with its new settings", client)
        watched = WatchedFile(client)
        try:
            status = _run(watched, downloads, once, every, out, until)
        except (SettingsError, FileNotFoundError) as error:
            log.error("%s\nNothing is sent until %s is corrected", escape_invisible(str(error)), client)
            problem = Problem(subject=client.name, message=str(error), retry_at=None)
            _open_health(client).write(Health(problems=(problem,)))
            while not _should_restart(watched):
                time.sleep(SHORTEST_PAUSE)
    return status


def _run(
    watched: WatchedFile, downloads: Path, once: bool, every: int | None, out: Path, until: str | None
) -> int | None:
    """Take part under the current settings, and return the exit status. Return None as soon as the settings change."""
    client_file = watched.path
    settings = read_client(client_file)
    folder = client_file.resolve().parent
    if not settings.agreement and not settings.consortium:
        raise SettingsError(str(client_file), ["agreement: expected at least one: a study to take part in"])
    custom_tasks = {agreement.task for agreement in settings.agreement} - {*BUILT_IN, EXTERNAL}
    if any(task_needs_torch(folder / task) for task in custom_tasks):
        require_extra("client")
    awaited_study = _full_study_name(settings, until) if until else None
    deployed_client = deployed(settings, folder, downloads, str(client_file), is_function=False, environment=os.environ)
    if once:
        # Let the first SIGTERM pause training at a checkpoint, instead of ending the process at once.
        pace = replace(deployed_client.pace, is_shutting_down=watch_for_shutdown())
        deployed_client = replace(deployed_client, pace=pace)

    def make_participation(participant: Client) -> Participation:
        return Participation(
            participant,
            alone=not once,  # with --once, another process of this client may still be running
            at_end=None if once else partial(_describe_evaluation, participant.settings, folder),
            save_model=partial(save_final_model, participant.settings, out),
            check_libraries=partial(_require_libraries, participant.settings, folder),
        )

    participation = make_participation(deployed_client)
    pauses = Pauses(_open_health(client_file), list_watched_files(settings, folder))
    if not settings.consortium:
        delete_unused_blocks(deployed_client, member=None)
        return _run_stand_alone(participation, pauses, watched, once, every)
    from fedbucket.studies.members.member_loop import MemberLoop  # needs the extra "secure"

    member = member_of(deployed_client, folder, str(client_file), downloads)
    heartbeats = HeartbeatSender("cron") if once else HeartbeatSender("process", every)
    loop = MemberLoop(replace(member, heartbeats=heartbeats), make_participation)
    pacing = Pacing(every)
    while not _should_restart(watched):
        # Heartbeats show the coordinator that this site is running. They go first, because a stand-alone study could
        # delay them while it reads its data.
        loop.send_heartbeats()
        stand_alone_status = participation.once()
        consortium_status = loop.poll()
        delete_unused_blocks(deployed_client, member)
        problems = [*participation.problems, *loop.problems]
        study_status = loop.status_of(awaited_study) if awaited_study else None
        if study_status is not None:  # the study of --until has ended
            pauses.report(problems)
            return study_status
        if once:
            pauses.report(problems)
            return stand_alone_status or consortium_status  # the first exit status that is not 0, if any
        # Each call resets a flag, so both must run.
        has_stand_alone_progress = participation.take_progress()
        has_consortium_progress = loop.take_progress()
        has_progress = has_stand_alone_progress or has_consortium_progress
        should_retry = pauses.wait(problems, pacing.next_pause(has_progress))
        if should_retry:  # the user has asked for a retry, or has changed a file that may fix a problem
            participation.retry()
            loop.retry()
    return None


def _describe_evaluation(settings: ClientSettings, folder: Path, federation: str) -> str:
    return format_evaluation(evaluate(settings, folder, federation))


def _run_stand_alone(
    participation: Participation, pauses: Pauses, watched: WatchedFile, once: bool, every: int | None
) -> int | None:
    """Run a client without a consortium, and return the exit status; None if the settings have changed."""
    status: int | None
    if once:
        status = participation.once()
    elif participation.run_until_done(every, partial(_should_restart, watched), pauses):
        status = participation.outcome_status  # all studies have finished
    elif watched.has_changed():
        status = None
    else:  # a study was refused
        status = FAILED
    pauses.report(participation.problems)
    return status


def _open_health(client: Path) -> HealthFolder:
    """Return the folder in which this client reports that it is running, and its current problems."""
    return HealthFolder.of_client(client, os.environ)


def _full_study_name(settings: ClientSettings, study: str) -> str:
    """Return CONSORTIUM.STUDY for the value of --until. A member of only one consortium may leave out its name."""
    named_consortium = keys.consortium_of(study)
    if settings.membership_of(named_consortium) is not None:
        return study
    can_infer_consortium = not named_consortium and len(settings.consortium) == 1
    if not can_infer_consortium:
        joined = ", ".join(membership.name for membership in settings.consortium) or "none"
        raise SettingsError("--until", [f"expected CONSORTIUM.STUDY, got {study!r}; consortiums joined: {joined}"])
    return keys.study_name(settings.consortium[0].name, study)


def _require_libraries(client: ClientSettings, folder: Path, settings: FederationSettings) -> None:
    """Raise SettingsError unless the libraries that train this federation's model are installed."""
    agreement = client.agreement_on(settings.name)
    task = None if agreement is None else task_file(folder, agreement.task)
    try:
        if kind_of(settings, task).needs_torch:
            require_extra("client")
        elif find_spec("scipy") is None:  # the other models need only SciPy, which the extra "client" has too
            require_extra("tables")
    except FedbucketError as error:
        raise SettingsError(settings.name, [f"its model cannot be trained here: {error}"]) from error


class _Terminated(KeyboardInterrupt):
    """SIGTERM has arrived. This is not a SystemExit, which would be reported as a failure of the running task."""


def _handle_sigterm(_signal: int, _frame: FrameType | None) -> None:
    """Raise `_Terminated`, and leave the message to the code that catches it.

    The signal may interrupt a write to the log. Printing to the same stream would then raise RuntimeError, which the
    logger swallows, so the process would keep running.
    """
    _sigterm_arrived.set()
    raise _Terminated


def _should_restart(watched: WatchedFile) -> bool:
    """Return whether the settings have changed. Raises `_Terminated` again if a library has swallowed it."""
    if _sigterm_arrived.is_set():
        raise _Terminated
    return watched.has_changed()
