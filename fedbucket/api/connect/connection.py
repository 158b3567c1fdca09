"""`Connection`, which `fedbucket.connect` returns: it gives a user's script the global models and uploads its updates.

Every upload goes through the module `fedbucket.client.rounds`. That module clips the update, adds noise, charges the
ledger and applies the masks, as it does for a task's update.
"""

import logging
import math
import os
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Self, TypeVar

from fedbucket.aggregator.diagnostics.public_view import public_outcome
from fedbucket.api.connect import refusals
from fedbucket.api.connect.downloads import ModelDownloads
from fedbucket.api.connect.final_score import announce_score
from fedbucket.api.connect.gradient_probe import GradientProbe
from fedbucket.api.connect.metrics import Measure, learn_with_metrics
from fedbucket.api.connect.progress import StepLines
from fedbucket.api.connect.pytorch import ModuleTrainer, apply_names, check_own_examples, plan_local_only
from fedbucket.api.connect.round import Round
from fedbucket.api.connect.selection import Participant
from fedbucket.api.connect.waiting import Wait, list_awaited_keys, read_settings_if_open, read_study_state
from fedbucket.api.connect.weights import GlobalModel, check_trained_weights_allowed, make_update
from fedbucket.client import consent, rounds
from fedbucket.client.announcing import announce_return
from fedbucket.client.assignment import Learn
from fedbucket.client.comparisons import read_own_warnings
from fedbucket.client.context import Client
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.client.round_status import has_answered, require_not_vanished
from fedbucket.deployment.self_hosted.health import HealthFolder
from fedbucket.deployment.self_hosted.polling import WatchedFile
from fedbucket.networks.tasks.fit_warnings import list_fit_warnings
from fedbucket.protocol import keys
from fedbucket.protocol.documents import find
from fedbucket.protocol.endings import AS_INTENDED, describe_run_end
from fedbucket.protocol.errors import (
    BudgetExceeded,
    ExpiryUnconfirmed,
    InvalidTensorFile,
    NotFound,
    RoundClosed,
    RunStopped,
    StoreUnavailable,
)
from fedbucket.protocol.notices import Code, Notice
from fedbucket.protocol.outsiders import read_outsiders
from fedbucket.protocol.privacy.earlier_training import warn_of_continued_training
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.records import Best, Finished
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.settings.train import Name
from fedbucket.protocol.stores import Store, exists
from fedbucket.protocol.stores.cached import StepView
from fedbucket.protocol.visible import escape_invisible

log = logging.getLogger(__name__)

_Result = TypeVar("_Result")


class Connection:
    """One client's part in one study with `trainer = "external"`. See `fedbucket.connect`.

    Args:
        report: called with each line of progress.
        lines: chooses those lines.
        max_epsilon: refuses a study with a larger ε, or with none.

    Attributes:
        study: the study's full name.
        trainer: holds the copy of the PyTorch model that `Round.train` reuses from round to round.
        gradient_probe: tests the function of `Round.submit_gradients`.

    Example:
        client = fedbucket.connect("client.toml")
    """

    def __init__(
        self,
        path: Path,
        study: str | None,
        report: Callable[[str], None],
        lines: type[StepLines] = StepLines,
        *,
        max_epsilon: float | None = None,
    ) -> None:
        self._max_epsilon = refusals.parse_max_epsilon(max_epsilon)
        self._agreed_settings: FederationSettings | None = None
        self._file = WatchedFile(path.absolute())
        self._participant = Participant(path)
        self.study = self._participant.choose_study(study)
        self._report: Callable[[str], None] = lambda line: report(escape_invisible(f"{self.study}: {line}"))
        self._lines = lines(self._report)
        self._finished: Finished | None = None
        self._submitted_round: int | None = None
        self._missed_round: int | None = None
        self._awaited_keys: list[str] = []
        self._downloads = ModelDownloads(self.study, self._warn_once)
        self._warnings: set[str] = set()
        self.trainer = ModuleTrainer(
            lambda: self._await_settings().train.has_script_epochs, self._apply_names, self.state, self._warn_once
        )
        self.gradient_probe = GradientProbe()
        self._rejected_rounds: set[int] = set()
        self._find_settings()
        self._health: HealthFolder | None = None
        with suppress(RuntimeError):  # a container's user may have no home folder
            self._health = HealthFolder.of_client(path, os.environ)
            self._health.clear_script_error(self.study)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None = None, *_: object) -> None:
        """Under secure aggregation, wait until the parent no longer needs this client to unmask its last round's sum.

        If the `with` block has raised an exception, exit at once, and keep the error for `fedbucket status`.
        """
        if self._health is not None and isinstance(error, Exception):
            self._health.write_script_error(self.study, f"the script ended with {type(error).__name__}: {error}")
        has_raised = kind is not None
        if has_raised or not self._outlast_outage(self._owes_shares):
            return
        for _attempt in self._attempts("the request to unmask the sum", timeout=None):
            self._poll()  # answers that request, once it has arrived
            if not self._outlast_outage(self._owes_shares):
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

    @property
    def columns(self) -> list[Name]:
        """The agreed input columns, in the model's order; empty if the study names none."""
        return list(self._read_own_settings().train.columns)

    @property
    def classes(self) -> list[Name]:
        """The agreed classes, in the order of their labels; empty if the study names none."""
        return list(self._read_own_settings().train.classes)

    def check(
        self,
        model: Any,
        dataset: Any,
        loss: Callable[[Any, Any], Any] | None = None,
        *,
        collate: Callable[[list[Any]], Any] | None = None,
    ) -> list[Notice]:
        """Try the real examples before any budget is spent, and print a rough summary of them. Nothing is sent.

        The arguments are those of `Round.train`. Run it apart from the training script: ε covers neither its output
        nor a decision that rests on it.

        Returns:
            The warnings, which are also logged. A single value causes a warning, and never an exception.

        Raises:
            TaskError: an agreed column is missing, the targets are only text, or the model or the loss does not suit
                the examples' form.

        Example:
            fedbucket.connect("client.toml").check(model, dataset, loss)
        """
        settings = self._read_own_settings()
        refusals.require_steps_allowed(settings)
        names = (settings.train.columns, settings.train.classes)
        dataset, notices = apply_names(
            dataset, *names, "client.check()", is_private=settings.uses_dp, model=model, collate=collate
        )
        client = self._participant.client.settings
        lines, doubts = check_own_examples(model, dataset, settings, client, loss=loss, collate=collate)
        notices += doubts
        for line in lines:
            print(escape_invisible(line))
        for notice in notices:
            self._warn(notice.code, escape_invisible(str(notice)))
        return notices

    def rounds(self, timeout: float | None = None) -> Iterator[Round]:
        """Yield each round that waits for this client's update, until the study has ended.

        Between rounds, the client answers secure aggregation's requests to unmask a sum. After a restart, it resumes
        at the open round. An outage of the store is waited out, here and in every upload.

        Args:
            timeout: the longest wait for one round, in seconds; None for no limit.

        Raises:
            TimeoutError: no round opened in time.
            RunStopped: the study ended without a usable model, or without any update of this client.

        Example:
            for round in client.rounds():
                round.train(model, dataset, loss)
        """
        number = self._wait_for_round(after=-1, timeout=timeout)  # rounds are numbered from 0
        while number is not None:
            yield self._outlast_outage(partial(self._start_round, number), timeout)
            self._outlast_outage(partial(self._warn_if_unanswered, number), timeout)
            number = self._wait_for_round(after=number, timeout=timeout)
        self._outlast_outage(self._report_ending, timeout)

    def submit(
        self,
        number: int,
        model_sha256: str,
        weights: Mapping[str, Any],
        *,
        metrics: Mapping[str, Any] | None = None,
    ) -> bool:
        """Upload weights that were trained from the global model with this digest. See `Round.submit`."""
        check_trained_weights_allowed(self._await_settings())
        return self._release(number, model_sha256, partial(make_update, weights), metrics)

    def submit_step(
        self, round_: Round, learn: Learn, metrics: Mapping[str, Any] | None, measure: Measure | None = None
    ) -> bool:
        """Upload the update of `Round.train` or `Round.submit_gradients`.

        Args:
            learn: computes the update, and clips each example's gradient if the study is private.
            measure: computes further metrics, if the study shares any.
        """
        refusals.require_steps_allowed(self._await_settings())
        learn = partial(refusals.learn_if_allowed, refusals.require_steps_allowed, learn)
        try:
            return self._release(round_.number, self._downloads.digest(round_.content), learn, metrics, measure)
        except RoundClosed:
            self._missed_round = round_.number
            round_label = self._outlast_outage(partial(self._name_round, round_.number))
            self._warn_once("missed-round", f"{round_label} closed before {self.id} answered. Nothing was charged")
            return False

    def final_model(self) -> GlobalModel:
        """Return the study's final model, and log a warning if it fits poorly; raises RunStopped if it has not ended.

        A study with `private_score` first prints its score, which is also the model's `score`.

        Example:
            client.final_model().load_into(model)
        """
        return self._outlast_outage(self._read_final_model)

    def _read_final_model(self) -> GlobalModel:
        finished = find(self._parent, str(keys.Finished(self.study)), Finished)
        if finished is None:
            self._require_not_vanished()
            raise RunStopped(f"{self.study} has not ended, so it has no final model: iterate over rounds() first")
        content = self._read_model(finished.round)
        if self._downloads.digest(content) != finished.sha256:
            raise InvalidTensorFile(f"the final model of {self.study} does not have the SHA-256 in finished.json")
        outsiders = read_outsiders(self._parent, self.settings)
        score = announce_score(self.settings, content, self._report, self._warn_once, outsiders)
        self._warn_of_poor_fit(finished.round)
        return GlobalModel(finished.round, content, score=score)

    def best_model(self) -> GlobalModel:
        """Return the best model according to early stopping (`stop.patience`), and otherwise the final model.

        Example:
            client.best_model().load_into(model)
        """
        return self._outlast_outage(self._read_best_model)

    def _read_best_model(self) -> GlobalModel:
        best = find(self._parent, str(keys.Best(self.study)), Best)
        if best is None:
            return self._read_final_model()
        self._warn_of_poor_fit(best.round)
        return GlobalModel(best.round, self._read_model(best.round))

    def evaluate(
        self,
        model: Any,
        held_out: Any,
        loss: Callable[[Any, Any], Any] | None = None,
        *,
        collate: Callable[[list[Any]], Any] | None = None,
        metrics: Callable[[Any, Any], Mapping[str, float]] | None = None,
        training: Any = None,
        seconds: float = 600,
    ) -> dict[str, float]:
        """Measure the study's final model on this site's held-out examples. The figures are exact, and are not sent.

        Other arguments are those of `Round.train`, and the module stays unchanged. A poor result also logs a warning.
        Any warning from comparing the training examples with the global model is repeated.

        Args:
            metrics: metrics(output, target), which returns further measures by name, as in `simulate`.
            training: the site's training examples, on which a personalised and a local-only model are tuned.
            seconds: the work for both models together, in about the seconds that one core needs. No clock is read.

        Returns:
            "loss" and, if one exists, "loss_of_constant". A classifier also has "accuracy". A model of a yes-or-no
            outcome has "auc" and "predicted_over_observed", and one of several has "auc_label_0" and so on. A
            regression has "r2" and "mae". A measure that is undefined on these examples is left out.
            `training` adds "NAME_of_local_only" and "NAME_gain", which is positive if the final model is better.
            It also adds "NAME_of_personalized" and "NAME_personalized_gain", for the result of `personalize`.
            A measure of your own has a gain only if its name shows which way is better, as "dice" and "size_error" do.
            "NAME_gain_low" and "NAME_gain_high" are the 95 % interval of a gain in accuracy or AUC.

        Example:
            print(client.evaluate(model, held_out, loss))
        """
        content = self.final_model().content
        client = self._participant.client.settings
        for notice in read_own_warnings(client, self.study, is_running=False):
            self._warn_once(notice.code, str(notice))
        held_out = self._apply_names(held_out, "held_out", model=model, collate=collate)
        local_only = None
        if training is not None:
            training = self._apply_names(training, "training", model=model, collate=collate)
            initial = self._outlast_outage(partial(self._read_model, 0))
            local_only = plan_local_only(training, initial, self.settings, seconds)
        functions = {"loss": loss, "collate": collate, "metrics": metrics}
        measures, notices = self.trainer.evaluate(model, held_out, content, client, local_only, **functions)
        for notice in notices:  # they are about this result, so an earlier call's warning does not replace them
            self._warn(notice.code, escape_invisible(str(notice)))
        return measures

    def _read_own_settings(self) -> FederationSettings:
        """Return the settings to which this site has consented; raises NotFound or ConsentRefused."""
        if keys.consortium_of(self.study):
            return self._outlast_outage(partial(read_settings, self._participant.client.state, self.study))
        try:
            settings = self._await_settings()
        except NotFound as error:
            raise NotFound(f"{self.study} has no settings yet: wait until the coordinator has started it") from error
        consent.check(self._participant.client.settings, self.study, settings)
        return settings

    def _apply_names(
        self, dataset: Any, call: str, settings: FederationSettings | None = None, **functions: Any
    ) -> Any:
        """Return the data with the agreed columns, and warn once of each difference from the agreed names."""
        settings = settings or self._await_settings()
        train = settings.train
        is_private = settings.uses_dp
        dataset, notices = apply_names(
            dataset, train.columns, train.classes, call, is_strict=not is_private, is_private=is_private, **functions
        )
        for notice in notices:
            self._warn_once(notice.code, str(notice))
        return dataset

    def _read_model(self, number: int) -> bytes:
        return self._downloads.read(StepView(self._parent, self._participant.client.contents), number)

    def _warn_of_poor_fit(self, number: int) -> None:
        notices = warn_of_continued_training(self._parent, self.settings)
        notices += list_fit_warnings(self._parent, self.settings, number)
        for notice in notices:
            self._warn_once(notice.code, str(notice))

    def _release(
        self,
        number: int,
        model_sha256: str,
        learn: Learn,
        metrics: Mapping[str, Any] | None,
        measure: Measure | None = None,
    ) -> bool:
        """Answer a round; raises RoundClosed. Return False if the round already had an update from this client."""
        learn = partial(learn_with_metrics, learn, metrics, measure, partial(self._warn_once, "no-evaluation"))
        learn = partial(refusals.learn_if_allowed, self._check_epsilon, learn)
        new_releases: list[keys.Release] = []
        return self._outlast_outage(partial(self._try_release, number, model_sha256, learn, new_releases))

    def _try_release(self, number: int, model_sha256: str, learn: Learn, new_releases: list[keys.Release]) -> bool:
        """Make one attempt of `_release`. A further attempt uploads the stored update, and is not charged again.

        Args:
            new_releases: collects the update that any of the attempts has stored.
        """
        client = self._prepare()
        round_label = self._name_round(number)
        if client is not None:
            submitting_client = replace(
                client,
                learn=learn,
                has_external_weights=True,
                downloaded_model=self._downloads.find(self._parent, number, model_sha256),
                on_release=new_releases.append,
            )
            # This calls `learn` if needed, and returns the key of the upload. A withdrawn answer skips the round.
            answer = rounds.train(submitting_client, self.study, number, model_sha256)
            if answer is not None and answer.withdrawn:
                raise BudgetExceeded(self._describe_withdrawal(number))
            # A client stores one update per round, its "release". If this call stored none, it has only uploaded an
            # earlier release again, and these weights were not used.
            if answer is not None and new_releases:
                self._submitted_round = number
                self._lines.uploaded(round_label, f"{self._parent.url}/{answer}", client, self.settings)
                return True

        if exists(self._parent, str(keys.Answer(self.study, self.id, number))):
            if new_releases:  # the upload arrived, but an outage hid the store's reply
                self._submitted_round = number
                return True
            message = f"{round_label} already has an update from {self.id}, which is kept. These weights were not used"
            self._warn("unused-update", message)
            return False
        self._require_not_vanished()
        if new_releases or (client is not None and self._is_charged(client, number)):
            self._missed_round = number
            cost = ". The round stays charged" if self.settings.uses_dp else ""
            self._warn("missed-round", f"{round_label} closed before the update of {self.id} could be uploaded{cost}")
            return False
        raise RoundClosed(
            f"{self.study}: {round_label} has closed, so these weights are stale. They were neither charged nor sent: "
            "fetch the current global model, and train from it"
        )

    def _is_charged(self, client: Client, number: int) -> bool:
        settings = self.settings
        if not settings.uses_dp:
            return False
        charges = Ledger(client.state, client.settings.dataset, client.entries).charges(settings.sha256)
        return any(charge.round == number for charge in charges)

    def _start_round(self, number: int) -> Round:
        settings = self._await_settings()
        announce_return(self._parent, settings, self.id, number)
        return Round(number, self._read_model(number), settings.total_rounds, self)

    def _warn_if_unanswered(self, number: int) -> None:
        has_warned = number == self._missed_round  # the attempt to answer has already warned that the round closed
        if not has_warned and not has_answered(self._participant.client, self._parent, self.study, number):
            self._warn("missed-round", f"{self._name_round(number)} has no update from {self.id}")

    def _await_settings(self) -> FederationSettings:
        """Return the settings that passed the consent check. Only before the first round are they read unchecked."""
        return self._agreed_settings or self._outlast_outage(lambda: self.settings)

    def _find_settings(self) -> FederationSettings | None:
        """Return the published settings, if any; raises ConsentRefused if the script cannot or must not answer."""
        settings = self._participant.find_settings(self.study)
        if settings is not None:
            self._check_epsilon(settings)
        return settings

    def _check_epsilon(self, settings: FederationSettings) -> None:
        refusals.require_epsilon_within(self._max_epsilon, self._participant.client.settings.budget, settings)

    def _outlast_outage(self, action: Callable[[], _Result], timeout: float | None = None) -> _Result:
        """Repeat `action` until no outage interrupts it; raises TimeoutError after `timeout` seconds."""
        for _attempt in self._attempts("the store", timeout):
            with self._logging_outage():
                return action()
        raise TimeoutError(f"{self.study}: the store is still unavailable")

    @contextmanager
    def _logging_outage(self) -> Iterator[None]:
        """Log and suppress an error that waiting can resolve: an outage, a vanished study or a wrong clock."""
        try:
            try:
                yield
            except NotFound:
                self._require_not_vanished()
                raise
        except (StoreUnavailable, ExpiryUnconfirmed) as error:
            log.warning("%s: %s; trying again", self.study, escape_invisible(str(error)))

    def _require_not_vanished(self) -> None:
        require_not_vanished(self._participant.client, self._parent, self.study)

    def _warn(self, code: Code, message: str) -> None:
        log.warning("%s", Notice(code, f"{self.study}: {message}").line)

    def _warn_once(self, code: Code, message: str) -> None:
        if message not in self._warnings:
            self._warnings.add(message)
            self._warn(code, escape_invisible(message))

    @property
    def _parent(self) -> Store:
        return self._participant.open_parent(self.study)

    def _prepare(self) -> Client | None:
        """Return the client for the study's rounds, from the current client.toml; None if there is no round yet."""
        if self._file.has_changed():
            # Record the change only after loading has succeeded, so that an invalid file is read again next time.
            current_file = WatchedFile(self._file.path)
            self._participant = Participant(current_file.path)
            self._file = current_file
        if self._find_settings() is None:
            self._require_not_vanished()
            return None
        client = self._participant.prepare(self.study)
        if client is None:
            return None
        # A client normally waits up to `time_limit` for a cloud function that may still be training the round. No
        # function trains a script's rounds, so there is nothing to wait for.
        # `known_entries` lets the copy share the cache of ledger entries.
        return replace(client, time_limit=0, known_entries=client.entries)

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
        """Drive a polling loop: yield at once, and then after each pause, until `timeout` seconds have passed."""
        deadline = math.inf if timeout is None else time.monotonic() + timeout
        wait = Wait(self._parent, time.monotonic, time.sleep, self._participant.client.settings.max_script_pause)
        yield  # the first attempt needs no pause

        report_time = time.monotonic() + self._lines.silent_seconds
        while time.monotonic() < deadline:
            if time.monotonic() >= report_time:
                self._report(f"waiting for {awaited}")
                report_time = math.inf
            wait.pause(self._awaited_keys, deadline)
            yield

    def _poll(self) -> int | None:
        """Take every step that needs no training, and return the round that waits for an update, if any.

        Once the study has ended, this sets `_finished`.
        """
        self._awaited_keys = []
        with self._logging_outage():
            finished, rejections, newest = read_study_state(
                self._participant.client, self._parent, self.study, self._rejected_rounds
            )
            self._warn_of_rejections(rejections)
            if finished is not None:
                self._participant.close(self.study)
                self._finished = finished
                return None
            client = self._prepare()
            return None if client is None else self._sweep(client, newest)
        return None

    def _sweep(self, client: Client, number: int | None) -> int | None:
        """Send any answer that needs no training, and return the open round if it waits for this client's update."""
        if number is None:
            self._require_not_vanished()
            return None
        agreement = consent.require_agreement(client.settings, self.study)
        answer = rounds.sweep_round(client, agreement, number)  # also checks consent and budget for this round
        if isinstance(answer, keys.UnmaskAnswer):
            self._lines.unmasked(self._name_round(answer.round))
        elif answer is not None and answer.withdrawn:
            log.warning("%s", Notice("missed-round", self._describe_withdrawal(answer.round)).line)
        elif answer is not None:
            self._report(f"{self._name_round(answer.round)}: uploaded the update that was submitted earlier")
        if has_answered(client, self._parent, self.study, number, is_likely=number == self._submitted_round):
            self._awaited_keys = list_awaited_keys(client, agreement, number)
            return None
        settings = read_settings_if_open(client, agreement, number)
        if settings is None:
            return None
        self._agreed_settings = settings
        return number

    def _owes_shares(self) -> bool:
        """Return whether the parent may still need this client's secret shares to unmask the last round's sum."""
        if self._submitted_round is None or self._finished is not None or self.settings.secure_aggregation is None:
            return False
        unmask_answer = keys.UnmaskAnswer(self.study, self.id, self._submitted_round)
        next_model = keys.Model(self.study, self._submitted_round + 1)
        return not exists(self._parent, str(unmask_answer)) and not exists(self._parent, str(next_model))

    def _warn_of_rejections(self, rejections: Mapping[int, str]) -> None:
        for number, code in rejections.items():
            self._warn("unused-update", f"the update to {self._name_round(number)} was rejected: {code}")
            self._rejected_rounds.add(number)

    def _report_ending(self) -> None:
        assert self._finished is not None, "this is called only after the study has ended"
        num_rounds = self._finished.round
        reason = self._finished.reason
        outcome = public_outcome(self._parent, self.settings, num_rounds, reason, [self.id])
        if outcome.exit_status != AS_INTENDED:
            raise RunStopped(f"{self.study}: {describe_run_end(num_rounds, reason)}. {outcome.warning or ''}".strip())
        if outcome.warning:
            self._warn("abnormal-ending", outcome.warning)
        self._report(describe_run_end(num_rounds, reason))

    def _name_round(self, number: int) -> str:
        settings = self._agreed_settings or self.settings
        return f"round {number + 1}/{settings.total_rounds}"

    def _describe_withdrawal(self, number: int) -> str:
        return (
            f"{self.study}: {self.id} skips {self._name_round(number)} and sends no weights: its privacy budget or its "
            "approval does not cover the round, or it is excluded after a secure aggregation dispute"
        )
