"""A whole federation on one machine: the cloud functions' handlers, triggered by events delivered in this process.

The parent's handlers run here, and the clients' in worker processes. All state is in the buckets, so a run resumes
after an interruption at any point, even after it was killed.

A *sweep* is a party's scan of the buckets for undone work, which a timer triggers in a cloud. A *receipt* is the
parent's record that it has judged one client's answer to a round.
"""

import logging
import os
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping
from concurrent.futures import FIRST_COMPLETED, Future, wait
from concurrent.futures.process import BrokenProcessPool
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.aggregator.next_model import read_summary
from fedbucket.aggregator.rounds import Parent
from fedbucket.client.consent import bind_settings
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.local.delivery import MAX_ATTEMPTS, Delivery, Queue
from fedbucket.local.disk_limit import DiskLimit
from fedbucket.local.doubtful_columns import record_doubtful_columns, require_same_units
from fedbucket.local.emulators.run_folder import EmulatedRun
from fedbucket.local.executor import Executor, JobResult, cores, wait_for_any
from fedbucket.local.notifying_store import NotifyingStore
from fedbucket.local.preflight import check_clients, check_rows_of_resumed_run, check_units
from fedbucket.local.progress import Progress
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.origins import record_file_origin
from fedbucket.protocol.errors import DifferentContent, FedbucketError, LedgerError, RunStopped
from fedbucket.protocol.public import newest_model, participants
from fedbucket.protocol.records import Metrics
from fedbucket.protocol.settings import ClientSettings
from fedbucket.protocol.stores import ANY_SIZE, Store, exists, put
from fedbucket.protocol.triggers.events import ObjectCreated
from fedbucket.reports.runs.folder import FederationFolder, RunFolder
from fedbucket.reports.runs.journal import Journal
from fedbucket.studies.propose.start import describe_differences, describe_noise_level, list_start_warnings

log = logging.getLogger(__name__)

_PARENT = "parent"  # the name of the parent bucket in events; a client's bucket has its client's id
_PARALLEL_TICKETS = 8  # how many inboxes are written at once; syncing this many files takes about as long as one
_MAX_THREADS = 4  # more aggregation threads would only wait for the single thread that hashes or writes their output
_TIMER_SECONDS = 0.5  # the pause between sweeps while the run is idle


class LocalFederation:
    """Drives one local run.

    Args:
        queue: delivers events.
        progress: receives the progress of the rounds.
    """

    def __init__(
        self,
        federation: FederationFolder,
        run: RunFolder,
        pool: Executor,
        queue: Queue[ObjectCreated],
        progress: Progress,
    ) -> None:
        self._settings = federation.settings
        self._clients = federation.clients
        self._has_test = federation.local.test is not None
        self._run = run
        self._pool = pool
        self._queue = queue
        self._progress = progress
        self._store = NotifyingStore(run.parent, partial(self._on_created, _PARENT))
        self._inboxes = {entry.inbox: entry.id for entry in self._settings.client if entry.inbox is not None}
        # `time_limit` is how long a call waits before it takes over an aggregation that another call has started. Here
        # the parent's calls run one after another, so there is no need to wait.
        self._parent = Parent(
            self._store, self._open_inbox, time_limit=0, workers=min(cores(), _MAX_THREADS), tickets=_PARALLEL_TICKETS
        )
        self._disk_limit = DiskLimit(run, self._settings.name, federation.clients, federation.local.keep_bytes)
        self._journal = Journal(run.rounds, run.parent, self._settings, time.time())
        # Maps each running job to the event that triggered it, or to the client's id if a timer triggered it.
        self._client_jobs: dict[Future[JobResult], Delivery[ObjectCreated] | str] = {}
        self._evaluation_jobs: dict[Future[JobResult], int] = {}  # the round that each job evaluates
        self._answered_clients: defaultdict[int, set[str]] = defaultdict(set)  # by round: who has a receipt
        self._timer_due = 0.0
        self._timer_failures: Counter[str] = Counter()  # consecutive failures
        self._worker_deaths = 0  # how often a worker process has died since a job last returned
        self._pending_at_death: set[Future[JobResult]] = set()  # the jobs that were pending when a worker last died

    def run(self, init: bytes | None, first_note: str | None = None) -> None:
        """Run until the final model exists.

        Args:
            init: the weight file of global model 0; None uses the task's initial weights.
            first_note: shown as soon as the parent bucket holds the federation.

        Raises:
            RunStopped: a person must act before the run can continue. A rerun then resumes it from its buckets.
        """
        self._start_or_resume(init)
        if first_note:
            self._progress.note(first_note)
        self._evaluate_missing()
        while self._evaluation_jobs or not exists(self._store, str(keys.Finished(self._settings.name))):
            for delivery in self._queue.due(time.monotonic()):
                self._deliver(delivery)
            if not self._client_jobs and self._queue.next_due is None and time.monotonic() >= self._timer_due:
                self._fire_timers()
            self._wait()
        self._progress.end()

    def _start_or_resume(self, init: bytes | None) -> None:
        settings = self._settings
        try:
            newest = newest_model(self._store, settings.name)
            if newest is None:
                self._start(init)
            else:
                self._resume(init, newest)
            self._progress.start(newest or 0)
        except DifferentContent as error:
            if EmulatedRun(self._run.path).is_emulated:
                earlier = "an emulated run"
            else:
                earlier = f"a run with {describe_differences(self._store, settings)}"
            raise RunStopped(
                f"{self._run.path} holds {earlier}; choose another folder with --out, or remove that one"
            ) from error

    def _start(self, init: bytes | None) -> None:
        """Check the clients, the noise and the disk space, size the worker pool, and publish global model 0."""
        settings = self._settings
        notes: list[str] = []
        weight_bytes = check_clients(self._pool, settings.roster, notes)
        require_same_units(settings.table, notes)
        record_doubtful_columns(settings.table, self._run, notes)
        if self._has_test:
            self._pool.call("check_test_set")
        model = init or self._pool.call("first_model")
        check_units(self._pool, settings, model)

        noise_level = describe_noise_level(settings, model)
        if noise_level and settings.uses_sums:  # the plan of the rounds; a network's noise is left to the report
            self._progress.note(noise_level)
        for notice in list_start_warnings(settings, model):
            self._progress.note(notice.line)

        self._run.check_capacity(self._disk_limit.estimate_peak_bytes(settings, len(model)))
        # `weight_bytes` covers all of the task's weights, whereas the global model leaves out the frozen ones.
        frozen_bytes = max(0, weight_bytes - len(model))
        self._pool.fit(len(model), frozen_bytes)  # use only as many workers as fit into memory
        self._open_ledgers()
        if init is not None:
            record_file_origin(self._store, settings)
        parent_rounds.start(self._store, settings, model)

    def _resume(self, init: bytes | None, newest: int) -> None:
        """Prepare to continue after model `newest`; raises DifferentContent if the settings or `init` have changed."""
        settings = self._settings
        # The settings and model 0 exist already, so writing them again only checks that their content is the same.
        put(self._store, str(keys.Settings(settings.name)), settings.to_bytes())
        if init is not None:
            parent_rounds.start(self._store, settings, init)
        if self._has_test and settings.table is not None:  # the test set may have been added or replaced since
            self._pool.call("check_test_set")
        if not exists(self._store, str(keys.Finished(settings.name))):
            check_rows_of_resumed_run(self._pool, settings)
        self._report_existing_run(newest)
        model_bytes = self._store.stat(str(keys.Model(settings.name, newest))).size
        self._pool.fit(model_bytes)

    def _open_ledgers(self) -> None:
        """Create throwaway ledgers, except for the clients in `named_state`, which use their real private state.

        A real ledger must exist already, because creating a new one would reset the client's budget.
        """
        if self._settings.uses_dp:  # only a run with DP is charged
            for client in self._run.named_state:
                Ledger(self._run.state(client.id), client.dataset).read()  # raises if it is missing or damaged
        with_real_ledger = {client.id for client in self._run.named_state}
        other_clients = {name: client for name, client in self._clients.items() if name not in with_real_ledger}
        create_ledgers(other_clients, self._run.state)

    def _report_existing_run(self, newest: int) -> None:
        """Report that the folder holds a run: a user who has changed the task or the data may expect a new one."""
        if exists(self._store, str(keys.Finished(self._settings.name))):
            # Use a warning, which a quiet run shows too: a notebook's user may have edited a cell and expect a new run.
            log.warning(
                "the run in %s has already finished, so it is not run again. For a new run, choose another folder "
                "with --out, or remove that folder",
                self._run.path,
            )
        else:
            self._progress.note(f"resuming the run in {self._run.path} after {newest} completed rounds")

    def _deliver(self, delivery: Delivery[ObjectCreated]) -> None:
        event = delivery.event
        injected_failure = self._queue.failure(delivery)  # "before" or "after" the handler runs, or None
        if injected_failure == "before":
            self._queue.retry(delivery, time.monotonic())
        elif event.bucket == _PARENT:
            self._run_parent_step(delivery, fails_afterwards=injected_failure == "after")
        else:
            job = self._pool.submit("answer", event.bucket, event)
            self._client_jobs[job] = replace(delivery, failing=injected_failure)

    def _run_parent_step(self, delivery: Delivery[ObjectCreated], fails_afterwards: bool) -> None:
        started = time.time()
        try:
            parent_rounds.handle(self._parent, delivery.event)
        except (FedbucketError, ExceptionGroup) as error:
            self._retry(delivery, str(error))
            return
        self._record_span(delivery.event.key, started, time.time())
        if fails_afterwards:
            self._queue.retry(delivery, time.monotonic())

    def _record_span(self, key: str, started: float, ended: float) -> None:
        """Record in the journal when the parent's step for the object `key` ran and, for an upload, who sent it."""
        parsed: Any = keys.parse(key)
        step = parent_rounds.STEPS.get(type(parsed))
        if step is not None:
            client = None
            if isinstance(parsed, keys.Answer | keys.UnmaskAnswer):
                client = parsed.client
            self._journal.span(parsed.round, step.name, client, started, ended)

    def _on_created(self, bucket: str, key: str) -> None:
        """Post the event of a new object, and update the progress."""
        match keys.parse(key):
            case keys.UnmaskRequest():
                self._timer_due = 0.0  # fire the timers now: clients without an inbox find the request only in a sweep
            case keys.Model(_, round_):
                # Clients without an inbox find the model only in a sweep. Unlike in a cloud, an extra sweep is free.
                self._timer_due = 0.0
                if round_ > 0:
                    self._on_round_completed(round_ - 1)
            case keys.Receipt(_, round_, client):
                self._answered_clients[round_].add(client)
                asked = participants(self._store, self._settings, round_)
                self._progress.answered(round_, self._answered_clients[round_], asked)
                if self._queue.is_ordered and len(self._answered_clients[round_]) < len(asked):
                    # Post no event, to save time: its handler would read all receipts, only to find that the round
                    # still waits for other clients. An unordered queue simulates faults, and gets every event.
                    return
        # The id depends only on the object, so that a redelivery after a crash is recognised.
        self._queue.post(ObjectCreated(bucket, key, f"{bucket}:{key}"), time.monotonic())

    def _on_round_completed(self, round_: int) -> None:
        if self._has_test:
            job = self._pool.submit("evaluate", round_ + 1)  # round r produces global model r + 1
            self._evaluation_jobs[job] = round_
        else:
            self._close_round(round_, metrics={})

    def _close_round(self, round_: int, metrics: Metrics) -> None:
        self._journal.close(round_, metrics)
        note = self._disk_limit.enforce(self._journal.next_round)
        if note:
            self._progress.note(note)
        summary = read_summary(self._store, self._settings.name, round_)
        if summary is not None and summary.void_rounds > 0:  # it counts the void rounds in a row, up to this one
            self._progress.voided(round_)  # the model is unchanged, so its score is not shown as progress
        else:
            self._progress.evaluated(round_, metrics)

    def _evaluate_missing(self) -> None:
        """Evaluate the rounds that an interrupted process completed but did not write to the journal."""
        newest = newest_model(self._store, self._settings.name) or 0
        for round_ in range(self._journal.next_round, newest):
            self._on_round_completed(round_)

    def _fire_timers(self) -> None:
        """Run the sweeps of the parent and of the awaited clients. No client job or event is pending at this point."""
        self._timer_due = time.monotonic() + _TIMER_SECONDS
        if not self._run.path.exists():
            raise RunStopped(f"{self._run.path} is gone, with everything that this run had written: run it again")
        try:
            parent_rounds.sweep(self._parent, f"timer:{time.time()}")
        except ExceptionGroup as error:
            self._record_timer_result("the coordinator", "; ".join(map(str, error.exceptions)))
        else:
            self._record_timer_result("the coordinator", error=None)
        newest = self._parent.models.find_newest(self._store, self._settings.name) or 0
        asked = set(participants(self._store, self._settings, newest))
        for client in self._settings.roster:
            if self._is_awaited(client, newest, takes_part=client in asked):
                self._repeat_masked_upload(client, newest)
                job = self._pool.submit("answer", client, None)  # None: no event, so the client runs its sweep
                self._client_jobs[job] = client

    def _repeat_masked_upload(self, client: str, round_: int) -> None:
        """Copy a client's masked update into this run, if the client has finished the round in a different run folder.

        This concerns only clients with a real ledger, whose state outlives a run. A client never uploads to a round
        that it has helped to unmask, so this run would wait for the update forever.
        """
        has_real_ledger = any(settings.id == client for settings in self._run.named_state)
        if not has_real_ledger:
            return
        name = self._settings.name
        state = self._run.state(client)
        release = str(keys.Release(name, round_))  # the client's private copy of its update
        upload = str(keys.Answer(name, client, round_))
        receipt = str(keys.Receipt(name, round_, client))
        is_answered = exists(self._store, upload) or exists(self._store, receipt)
        if is_answered:
            return
        has_helped_to_unmask = exists(state, str(keys.Unmasked(name, round_)))
        if not has_helped_to_unmask:
            return
        # If this run asked the client to unmask, the client finished the round here, and there is no update to copy.
        if exists(self._store, str(keys.UnmaskRequest(name, client, round_))):
            return
        bind_settings(state, client, self._settings)  # raises if the other run had different settings
        if not exists(state, release):
            raise RunStopped(
                f"{client} has finished round {round_} of {name} in another run, and keeps no update to repeat: use "
                "that run's folder, or give the study a new name"
            )
        put(self._store, upload, state.read(release, limit=ANY_SIZE))

    def _is_awaited(self, client: str, round_: int, takes_part: bool) -> bool:
        """Return whether a round waits for this client: for its update, or for its shares of the masks."""
        name = self._settings.name
        if takes_part and not exists(self._store, str(keys.Receipt(name, round_, client))):
            return True
        request = keys.UnmaskRequest(name, client, round_)
        answer = keys.UnmaskAnswer(name, client, round_)
        return exists(self._store, str(request)) and not exists(self._store, str(answer))

    def _wait(self) -> None:
        """Wait until a job ends or an event is due, and process the jobs that have ended."""
        self._pool.work()  # run any jobs that `submit` has deferred
        due = self._queue.next_due or self._timer_due
        futures = [*self._client_jobs, *self._evaluation_jobs]
        timeout = max(0.0, due - time.monotonic())
        if not futures:
            time.sleep(timeout)
            return
        # While jobs run, only a queued event limits the wait, and the timer does not.
        if self._queue.next_due:
            done, _ = wait(futures, timeout, FIRST_COMPLETED)
        else:
            done = wait_for_any(futures)
        for future in done:
            if future in self._evaluation_jobs:
                self._on_evaluation_done(future)
            else:
                self._on_client_done(future)

    def _on_evaluation_done(self, future: Future[JobResult]) -> None:
        round_ = self._evaluation_jobs.pop(future)
        outcome = self._collect_outcome(future)
        if outcome is None:
            self._on_round_completed(round_)  # the worker died, so submit the evaluation again
            return
        if outcome.error is not None:
            raise RunStopped(outcome.error)
        self._journal.span(round_, "evaluate", None, outcome.started, outcome.ended)  # None: not a client's step
        self._close_round(round_, outcome.value)

    def _on_client_done(self, future: Future[JobResult]) -> None:
        trigger = self._client_jobs.pop(future)
        outcome = self._collect_outcome(future)
        if outcome is not None:
            self._process_outcome(outcome)
        if isinstance(trigger, str):  # the id of a client whose timer fired
            self._record_timer_result(trigger, outcome.error if outcome else None)
        elif outcome is None:
            self._retry(trigger, "its worker process died")
        elif outcome.error is not None:
            self._retry(trigger, outcome.error)
        elif trigger.failing == "after":  # an injected failure after the handler has run
            self._queue.retry(trigger, time.monotonic())

    def _process_outcome(self, outcome: JobResult) -> None:
        for key in outcome.created:
            self._on_created(_PARENT, key)
            match keys.parse(key):
                case keys.Answer(_, client, round_):
                    self._journal.span(round_, "train", client, outcome.started, outcome.ended)
                case keys.UnmaskAnswer(_, client, round_):
                    self._journal.span(round_, "unmask", client, outcome.started, outcome.ended)
        if outcome.permanent:  # an error that no retry can fix
            raise RunStopped(outcome.error)

    def _record_timer_result(self, party: str, error: str | None) -> None:
        """Count a party's consecutive failed sweeps, and raise RunStopped at `MAX_ATTEMPTS`."""
        if not error:
            self._timer_failures[party] = 0
            return
        self._timer_failures[party] += 1
        if self._timer_failures[party] >= MAX_ATTEMPTS:
            raise RunStopped(f"the timer of {party}: {MAX_ATTEMPTS} attempts failed: {error}")

    def _collect_outcome(self, future: Future[JobResult]) -> JobResult | None:
        """Return the job's outcome; None if its worker died."""
        try:
            outcome = future.result()
        except BrokenProcessPool as error:
            if future in self._pending_at_death:
                return None  # already counted: one death fails all pending jobs of its pool
            self._pending_at_death = {*self._client_jobs, *self._evaluation_jobs}
            self._worker_deaths += 1
            if self._worker_deaths >= MAX_ATTEMPTS:
                raise RunStopped(
                    "worker processes keep dying: either they run out of memory (reduce train.batch_size, or "
                    "micro_batch in the sites' settings), or the task terminates them"
                ) from error
            return None
        self._worker_deaths = 0
        return outcome

    def _retry(self, delivery: Delivery[ObjectCreated], error: str) -> None:
        if delivery.attempt >= MAX_ATTEMPTS:
            raise RunStopped(
                f"{delivery.event.key} in {delivery.event.bucket}: {delivery.attempt} attempts failed: {error}"
            )
        self._queue.retry(delivery, time.monotonic())

    def _open_inbox(self, url: str) -> Store:
        client = self._inboxes[url]
        return NotifyingStore(self._run.inbox(client), partial(self._on_created, client))


def create_ledgers(clients: Mapping[str, ClientSettings], state: Callable[[str], Store]) -> None:
    """Create an empty privacy ledger for each client that has a budget and no ledger yet.

    Args:
        state: returns a client's private state.
    """
    for client, settings in clients.items():
        if settings.budget is not None:
            with suppress(LedgerError):  # an earlier process created it, and died before the first model
                ledger = Ledger(state(client), settings.dataset)
                ledger.open(settings.budget.unit, settings.budget.adjacency, nonce=os.urandom(32))
