"""A connection hands out global models and takes trained weights.

Every upload goes through `client.rounds`, which clips, adds noise, charges the ledger and masks as it does for a task.
"""

import logging
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Self

import numpy as np

from fedbucket.aggregator.public_view import public_outcome
from fedbucket.client import rounds
from fedbucket.client.consent import agreed
from fedbucket.client.context import Client
from fedbucket.client.round_status import has_answered, is_round_open
from fedbucket.connection.selection import Participant
from fedbucket.connection.weights import GlobalModel, make_update
from fedbucket.exchange import keys
from fedbucket.exchange.documents import find, sha256
from fedbucket.exchange.endings import AS_INTENDED, ending
from fedbucket.exchange.errors import BudgetExceeded, InvalidTensorFile, RoundClosed, RunStopped, StoreUnavailable
from fedbucket.exchange.public import newest_model, read_rejections, read_settings
from fedbucket.exchange.records import Finished
from fedbucket.exchange.settings import FederationSettings
from fedbucket.exchange.stores import ANY_SIZE, Store, exists
from fedbucket.exchange.stores.urls import EMULATED_BUCKET
from fedbucket.exchange.visible import visible
from fedbucket.exchange.weights import layout
from fedbucket.operations.client_loop import describe_spending
from fedbucket.operations.polling import SHORTEST_PAUSE, Pacing, WatchedFile

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Round(GlobalModel):
    """An open round, with the global model to train.

    Attributes:
        total: the agreed number of rounds.
    """

    total: int
    connection: "Connection" = field(repr=False)

    def submit(self, weights: Mapping[str, Any]) -> bool:
        """Clip the update, add noise, charge the ledger, mask and upload, as far as the study has agreed on these.

        Args:
            weights: the trained tensors by name, of PyTorch or of any library that NumPy can convert.

        Returns:
            False if the round already had this client's release, which then stands. Nothing is charged twice.

        Raises:
            RoundClosed: the round has closed in the meantime. Nothing was charged.
            TaskError: the tensors do not fit the global model. Nothing was charged, and others may be submitted.

        Example:
            round.submit(model.state_dict())
        """
        return self.connection.submit(self.number, sha256(self.content), weights)


class Connection:
    """One client's part in one study with `trainer = "external"`. See `fedbucket.connect`.

    Args:
        report: called with each line of progress.

    Attributes:
        study: the study's full name.
    """

    def __init__(self, path: Path, study: str | None, report: Callable[[str], None]) -> None:
        self._file = WatchedFile(path.absolute())
        self._participant = Participant(path)
        self.study = self._participant.choose_study(study)
        self._report: Callable[[str], None] = lambda line: report(visible(f"{self.study}: {line}"))
        self._finished: Finished | None = None
        self._submitted: int | None = None
        self._rejected: set[int] = set()
        self._participant.find_settings(self.study)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        """Stay until the last masked upload no longer needs this client's shares, unless the block has failed."""
        if kind is None and self._owes_shares():
            for _attempt in self._attempts("the request to unmask the sum", timeout=None):
                self._poll()
                if not self._owes_shares():
                    return

    @property
    def id(self) -> str:
        """The client's id."""
        return self._participant.client.settings.id

    @property
    def state(self) -> Store:
        """The client's private state."""
        return self._participant.client.state

    @property
    def settings(self) -> FederationSettings:
        """The study's settings; raises NotFound before it has started."""
        return read_settings(self._parent, self.study)

    def rounds(self, timeout: float | None = None) -> Iterator[Round]:
        """Yield each round that waits for this client's update, until the study has ended.

        While it waits, it answers requests to unmask a sum. After a restart it resumes at the open round.

        Args:
            timeout: the longest wait for one round, in seconds; None for no limit.

        Raises:
            TimeoutError: no round opened in time.
            RunStopped: the study ended without a usable model, or without any update of this client.

        Example:
            for round in client.rounds():
                round.submit(train(round.weights))
        """
        number = self._wait_for_round(-1, timeout)
        while number is not None:
            yield Round(number, self._read_model(number), self.settings.total_rounds, self)
            if not has_answered(self._participant.client, self._parent, self.study, number):
                log.warning("warning: %s: %s has no update from %s", self.study, self._name_round(number), self.id)
            number = self._wait_for_round(number, timeout)
        self._report_ending()

    def final_model(self) -> GlobalModel:
        """Return the study's final model; raises RunStopped if it has not ended.

        Example:
            model.load_state_dict(client.final_model().state_dict())
        """
        finished = find(self._parent, str(keys.Finished(self.study)), Finished)
        if finished is None:
            raise RunStopped(f"{self.study} has not ended, so it has no final model: iterate over rounds() first")
        content = self._read_model(finished.round)
        if sha256(content) != finished.sha256:
            raise InvalidTensorFile(f"the final model of {self.study} does not have the SHA-256 in finished.json")
        return GlobalModel(finished.round, content)

    def submit(self, number: int, model_sha256: str, weights: Mapping[str, Any]) -> bool:
        """Do what `Round.submit` does, for weights that were trained from the global model with this digest."""
        client, name = self._prepare(), self._name_round(number)
        is_repeated = exists(self.state, str(keys.Release(self.study, number)))
        if client is not None:
            submitting = replace(client, learn=partial(make_update, weights), has_external_weights=True)
            answer = rounds.train(submitting, self.study, number, model_sha256)
            if answer is not None and answer.withdrawn:
                raise BudgetExceeded(self._describe_withdrawal(number))
            if answer is not None and not is_repeated:
                self._submitted = number
                spending = describe_spending(client, self.settings)
                self._report(f"{name}: uploaded {self._parent.url}/{answer}{spending}")
                return True
        if exists(self._parent, str(keys.Answer(self.study, self.id, number))):
            message = "warning: %s: %s already has an update from %s, which stands. These weights were not used"
            log.warning(message, self.study, name, self.id)
            return False
        raise RoundClosed(
            f"{self.study}: {name} has closed, so these weights are stale. They were neither charged nor sent: fetch "
            "the current global model, and train from it"
        )

    @property
    def _parent(self) -> Store:
        return self._participant.open_parent(self.study)

    def _prepare(self) -> Client | None:
        """Return the client for the study's rounds, by today's client.toml; None if it has none to answer yet."""
        if self._file.has_changed():
            changed = WatchedFile(self._file.path)
            self._participant, self._file = Participant(changed.path), changed
        if self._participant.find_settings(self.study) is None:
            return None
        client = self._participant.prepare(self.study)
        return client and replace(client, time_limit=0)  # no function trains these rounds, so none is waited for

    def _wait_for_round(self, after: int, timeout: float | None) -> int | None:
        """Return the number of the next round to answer; None once the study has ended."""
        for _attempt in self._attempts("a global model", timeout):
            number = self._poll()
            if self._finished is not None:
                return None
            if number is not None and number > after:
                return number
        raise TimeoutError(f"{self.study}: no new round has opened. `fedbucket status` shows whom it waits for")

    def _attempts(self, awaited: str, timeout: float | None) -> Iterator[None]:
        """Yield at once, and then after each pause, until the time is up."""
        end = time.monotonic() + (float("inf") if timeout is None else timeout)
        is_free = self._parent.url.endswith(f"/{EMULATED_BUCKET}")  # a real cloud bills every request
        pacing, is_first = Pacing(SHORTEST_PAUSE if is_free else None), True
        yield
        while time.monotonic() < end:
            if is_first:
                self._report(f"waiting for {awaited}")
            time.sleep(max(0.0, min(pacing.next_pause(is_first), end - time.monotonic())))
            is_first = False
            yield

    def _poll(self) -> int | None:
        """Take every step that needs no training, and return the round that waits for an update, if any."""
        try:
            finished = find(self._parent, str(keys.Finished(self.study)), Finished)
            self._warn_of_rejections()
            if finished is not None:
                self._participant.close(self.study)
                self._finished = finished
                return None
            client = self._prepare()
            return None if client is None else self._sweep(client)
        except StoreUnavailable as error:
            log.warning("%s: %s; trying again", self.study, visible(str(error)))
            return None

    def _sweep(self, client: Client) -> int | None:
        number = newest_model(self._parent, self.study)  # first, so that the sweep has checked any round it returns
        answer = rounds.sweep_federation(client, agreed(client.settings, self.study))
        if isinstance(answer, keys.UnmaskAnswer):
            self._report(f"{self._name_round(answer.round)}: answered the request to unmask the sum")
        elif answer is not None and answer.withdrawn:
            log.warning("warning: %s", self._describe_withdrawal(answer.round))
        elif answer is not None:
            self._report(f"{self._name_round(answer.round)}: uploaded the update that was submitted earlier")
        if number is None or has_answered(client, self._parent, self.study, number):
            return None
        return number if is_round_open(client, self._parent, self.settings, number) else None

    def _owes_shares(self) -> bool:
        if self._submitted is None or self._finished is not None or self.settings.secure_aggregation is None:
            return False
        ends = (keys.UnmaskAnswer(self.study, self.id, self._submitted), keys.Model(self.study, self._submitted + 1))
        return not any(exists(self._parent, str(key)) for key in ends)

    def _read_model(self, number: int) -> bytes:
        content = self._parent.read(str(keys.Model(self.study, number)), limit=ANY_SIZE)
        if not all(np.isfinite(array).all() for array in layout.load(content).values()):
            raise InvalidTensorFile(f"global model {number} of {self.study} is not finite: ask the parent")
        return content

    def _warn_of_rejections(self) -> None:
        for number, code in read_rejections(self._parent, self.study, self.id, skip=self._rejected).items():
            log.warning("warning: %s: the update to %s was rejected: %s", self.study, self._name_round(number), code)
            self._rejected.add(number)

    def _report_ending(self) -> None:
        assert self._finished is not None, "the wait has ended with the study"
        last, reason = self._finished.round, self._finished.reason
        outcome = public_outcome(self._parent, self.settings, last, reason, [self.id])
        if outcome.exit_status != AS_INTENDED:
            raise RunStopped(f"{self.study}: {ending(last, reason)}. {outcome.warning or ''}".strip())
        if outcome.warning:
            log.warning("warning: %s: %s", self.study, outcome.warning)
        self._report(ending(last, reason))

    def _name_round(self, number: int) -> str:
        return f"round {number + 1}/{self.settings.total_rounds}"

    def _describe_withdrawal(self, number: int) -> str:
        return (
            f"{self.study}: {self.id} skips {self._name_round(number)} and sends no weights: its privacy budget or its "
            "approval does not cover the round, or a dispute about masks excludes it"
        )
