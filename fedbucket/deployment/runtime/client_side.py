"""Build a working client from its client.toml, for cloud functions, cloud jobs and the client's own machines.

This module does not import torch, which is loaded only when a PyTorch task is trained.
"""

import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import cache, partial
from importlib.util import find_spec
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING

from fedbucket.client import rounds
from fedbucket.client.checkpoints import pace_of_function, pace_of_machine
from fedbucket.client.consortium.member import Member
from fedbucket.client.consortium.tasks import list_approvable_files
from fedbucket.client.device import check_device
from fedbucket.client.doctor_probe import make_responder
from fedbucket.client.privacy.noise import system_normals
from fedbucket.client.private_state import open_state
from fedbucket.client.rounds import Client
from fedbucket.deployment.runtime.job_polling import find_job_trigger
from fedbucket.deployment.runtime.readiness import build_model, check_header
from fedbucket.deployment.runtime.sites import SiteUpdates, has_encoder_libraries
from fedbucket.deployment.runtime.table_copies import delete_unused_copies
from fedbucket.deployment.runtime.timer_polling import TimerPolling
from fedbucket.learners.kinds import task_needs_torch
from fedbucket.learners.ranks import Ranks
from fedbucket.learners.site import SiteAccess
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.heartbeats import HeartbeatSender, Trigger
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.probing import ProbeResponder
from fedbucket.protocol.settings import Agreement, ClientSettings, client_from_environment
from fedbucket.protocol.stores import Store, open_store
from fedbucket.protocol.stores.shared_folder import open_shared
from fedbucket.protocol.triggers.dispatch import Side
from fedbucket.protocol.triggers.events import ObjectCreated

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

_EMPTY_ENVIRONMENT: Mapping[str, str] = MappingProxyType({})


def deployed(
    settings: ClientSettings,
    folder: Path,
    data: Path,
    source: str,
    *,
    is_function: bool = True,
    environment: Mapping[str, str] = _EMPTY_ENVIRONMENT,
    ranks: Ranks | None = None,
) -> Client:
    """Return the client of `settings`, with its buckets.

    Args:
        folder: the base of relative paths in the settings.
        data: the local folder for data downloaded from a bucket.
        source: the name of the settings in error messages.
        is_function: whether the client runs in a cloud function, and so must pause before it is killed at its time
            limit.
        environment: the environment variables, in which a cloud's secret manager may provide private keys.
        ranks: the other processes of a job under torchrun.

    Raises:
        SettingsError: there is no `state`, or no such device.
    """
    if settings.state is None:
        raise SettingsError(
            source, ['state: is missing: a bucket for private state, such as "file:///var/lib/fedbucket"']
        )
    check_device(settings.device, source)

    open_bucket = cache(lambda url: open_store(url, settings.identity))
    open_consortium_bucket = cache(lambda url: open_shared(url, settings.identity))

    def open_parent(agreement: Agreement) -> Store:
        url = parent_url(agreement, source)
        if settings.membership_of(keys.consortium_of(agreement.federation) or agreement.federation):
            return open_consortium_bucket(url)
        return open_bucket(url)  # a site may wait for the `start` that sets up this bucket

    make_pace = pace_of_function if is_function else pace_of_machine
    state = open_state(settings.state, settings.identity)
    access = SiteAccess(
        settings,
        folder,
        data,
        is_deployed=True,
        clock=time.monotonic,
        state=state,
        ranks=ranks,
        is_function=is_function,
    )
    return Client(
        settings=settings,
        open_parent=open_parent,
        inbox=open_bucket(settings.inbox) if settings.inbox is not None else None,
        state=state,
        learn=SiteUpdates(access),
        normals=system_normals,
        time_limit=settings.time_limit,
        pace=make_pace(time.monotonic, settings.time_limit),
        open_key=partial(open_key, folder, environment),
        erasable_state=None if is_function else state,  # a cloud function may not delete from the private state
    )


def member_of(client: Client, folder: Path, source: str, data: Path | None = None) -> Member:
    """Return `client` as a consortium member, with its approval and key stores.

    Args:
        folder: the base of relative paths in the settings.
        source: the name of the settings in error messages.
        data: the local folder for data downloaded from a bucket.
    """
    settings = client.settings
    if settings.approvals is None or settings.masking_keys is None:
        missing = "approvals" if settings.approvals is None else "masking_keys"
        raise SettingsError(source, [f"{missing}: is missing: a member of a consortium needs a bucket for it"])
    # The three buckets need different rules. For example, functions write the state but may only read approvals, and
    # the keys must have no backups.
    urls = (settings.state or "", settings.approvals, settings.masking_keys)
    distinct_urls = {url.rstrip("/") for url in urls}
    if len(distinct_urls) < len(urls):
        raise SettingsError(source, ["state, approvals and masking_keys: expected three different buckets"])

    is_function = isinstance(client.learn, SiteUpdates) and client.learn.is_function
    return Member(
        client=client,
        approvals=open_store(settings.approvals, settings.identity),
        masking_keys=open_state(settings.masking_keys, settings.identity),
        clock=time.time,
        folder=folder,
        list_tasks=partial(list_approvable_files, folder),
        has_torch=find_spec("torch") is not None,
        has_encoders=has_encoder_libraries(),
        is_array_task=lambda task: not task_needs_torch(folder / task),
        build_model=partial(build_model, SiteAccess(settings, folder, is_function=is_function)),
        check_header=partial(check_header, settings, folder, data, is_function=is_function),
    )


def side(environment: Mapping[str, str], folder: Path, data: Path) -> Side:
    """Return the handlers of a client's functions, configured by FEDBUCKET_CLIENT; raises SettingsError.

    Args:
        folder: the function's folder, which holds its entry point and the task.
        data: the local folder for data downloaded from a bucket.
    """
    settings = client_from_environment(environment)
    client = deployed(settings, folder, data, "FEDBUCKET_CLIENT", environment=environment)
    timer_pace = pace_of_function(time.monotonic, settings.time_limit, settings.timer_limit)
    responder = make_responder(client, time.time, environment, folder)
    if settings.inbox is not None:
        timer_client = replace(client, pace=timer_pace)
        return _build_handlers(client, timer_client, responder, folder, data, "event", observe=lambda *_: None)

    polling = TimerPolling(timer_pace.stop_after, time.monotonic, time.sleep)
    timer_client = replace(client, pace=replace(timer_pace, is_shutting_down=polling.is_out_of_time))
    handlers = _build_handlers(
        client, timer_client, responder, folder, data, "timer", polling.observe, polling.expect_start
    )
    return replace(handlers, poll=polling.run)


def job(
    environment: Mapping[str, str],
    folder: Path,
    data: Path,
    is_shutting_down: Callable[[], bool],
    observe: rounds.Observer = lambda *_: None,
    ranks: Ranks | None = None,
    on_ready: Callable[[], None] = lambda: None,
) -> Side:
    """Return the handlers of a cloud job, which sweeps like the functions' timer but has no time limit.

    If queue messages start the job, the queue in FEDBUCKET_QUEUE_URL is emptied first: a message only signals that
    there is work to look for. Messages that arrive later are left for the next execution.

    Args:
        folder: the folder that holds the task.
        data: the local folder for data downloaded from a bucket.
        is_shutting_down: returns whether the job has been asked to stop. Training then saves a checkpoint and pauses.
        observe: called with the outcome of each federation's sweep.
        on_ready: called when the member has just answered "ready" to a study.

    Raises:
        SettingsError: FEDBUCKET_CLIENT is missing or invalid.
        StoreError: the messages could not be removed.
    """
    queue = environment.get("FEDBUCKET_QUEUE_URL")
    if queue:
        from fedbucket.protocol.stores.azure import clear_queue  # imported lazily: only Azure has this queue

        clear_queue(queue)
    settings = client_from_environment(environment)
    client = deployed(
        settings, folder, data, "FEDBUCKET_CLIENT", is_function=False, environment=environment, ranks=ranks
    )
    # `pace` decides when training saves a checkpoint or pauses.
    pace = replace(client.pace, is_shutting_down=is_shutting_down)
    client = replace(client, pace=pace, erasable_state=None)  # a cloud job may not delete from the private state
    responder = replace(
        make_responder(client, time.time, environment, folder),
        polled_by="event" if queue else "timer",  # the trigger to report to `fedbucket doctor`
        by_schedule="CLOUD_RUN_JOB" in environment,  # on Google Cloud, only a schedule starts a job
    )
    return _build_handlers(client, client, responder, folder, data, find_job_trigger(environment), observe, on_ready)


def _build_handlers(
    client: Client,
    timer_client: Client,
    responder: ProbeResponder,
    folder: Path,
    data: Path,
    trigger: Trigger,
    observe: rounds.Observer,
    on_ready: Callable[[], None] = lambda: None,
) -> Side:
    """Return the handlers of a consortium's member, or of a client with only stand-alone federations.

    Args:
        timer_client: the client for sweeps, whose function may have a different time limit from the event handler's.
        responder: answers the probes of `fedbucket doctor`.
    """
    if client.settings.consortium:
        # Imported lazily, because it needs the extra "secure", which a client without a consortium may lack.
        from fedbucket.client.consortium import relay

        member = member_of(client, folder, "FEDBUCKET_CLIENT", data)
        member = replace(member, heartbeats=HeartbeatSender(trigger))
        handlers = Side(
            client=client.settings.id,
            bucket=client.settings.inbox,
            handle=partial(relay.handle, member),
            sweep=lambda _: relay.sweep(replace(member, client=timer_client), observe, on_ready),
            responder=responder,
            send_heartbeats=partial(relay.send_heartbeats, member),
        )
        return _with_clean_up(handlers, partial(delete_unused_copies, client, member, data))
    handlers = Side(
        client=client.settings.id,
        bucket=client.settings.inbox,
        handle=lambda event: rounds.handle(client, event),
        sweep=lambda _: rounds.sweep(timer_client, observe),
        responder=responder,
    )
    return _with_clean_up(handlers, partial(delete_unused_copies, client, None, data))  # None: not in a consortium


def _with_clean_up(handlers: Side, clean_up: Callable[[], None]) -> Side:
    """Add `clean_up` to the event handler and to the sweep, because they may run on instances with separate disks."""

    def handle(event: ObjectCreated) -> None:
        if not isinstance(keys.parse(event.key), keys.UnmaskTicket):  # unmasking reads no table
            clean_up()  # before the handler, to make room for this study's table
        handlers.handle(event)

    def sweep(event_id: str) -> None:
        try:
            handlers.sweep(event_id)
        except Exception:  # but not Ctrl-C, because the clean-up may wait for a silent store
            clean_up()
            raise
        clean_up()  # after the sweep, because the sweep closes ended studies and so frees their tables

    return replace(handlers, handle=handle, sweep=sweep)


def open_key(folder: Path, environment: Mapping[str, str], agreement: Agreement) -> "X25519PrivateKey":
    """Return the private key that an agreement names; raises SettingsError."""
    from fedbucket.client.masking.private_key import read_key  # imported lazily: needs the extra "secure"

    return read_key(agreement, folder, environment)


def parent_url(agreement: Agreement, source: str) -> str:
    """Return an agreement's parent URL; raises SettingsError, naming the settings `source`, if it has none."""
    if agreement.parent is None:
        problem = "parent: is missing: expected the URL of the coordinator's bucket"
        raise SettingsError(source, [f"agreement on {agreement.federation}: {problem}"])
    return agreement.parent
