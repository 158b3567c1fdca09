"""Compare a site's examples with the global model in a few rounds, and warn the site if they contradict it.

The coordinator must not notice a result. So a comparison runs after the round's update is computed, never raises, and
stores one record whatever it finds. The records also carry the schedule across restarts and cloud functions.
"""

import logging
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from typing import Any

import numpy as np
from torch.nn import Module

from fedbucket.client.assignment import Assignment
from fedbucket.client.comparisons import ComparisonRecord, Topic, advise_on_stopping, read_comparisons, warn_of_findings
from fedbucket.client.privacy.bounded_step import INPUTS
from fedbucket.client.privacy.input_statistics import Values
from fedbucket.networks.pytorch.data.collation import Batch
from fedbucket.networks.pytorch.model_weights.model_building import bind_base
from fedbucket.networks.pytorch.model_weights.weights import load_into
from fedbucket.networks.pytorch.per_example.layer_inputs import to_values
from fedbucket.networks.pytorch.per_example.model_state import ModelState
from fedbucket.networks.pytorch.preparation.input_rules import judge_inputs
from fedbucket.networks.pytorch.preparation.isolation import leave_no_trace
from fedbucket.networks.pytorch.preparation.label_rules import Verdict, judge_labels
from fedbucket.networks.pytorch.preparation.predictions import PredictionReader, Predictions, join_predictions
from fedbucket.networks.pytorch.preparation.sampling import is_narrow_table, map_sample, thin_positions
from fedbucket.networks.pytorch.preparation.schedule import (
    can_have_learned,
    count_confirming,
    find_next_round,
    is_early,
)
from fedbucket.networks.pytorch.scaling.observation import Recorded, record_columns
from fedbucket.networks.pytorch.standardize import find_input_scales
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol import keys
from fedbucket.protocol.clipping import PHASE
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.scales import STATUS
from fedbucket.protocol.settings import ClientSettings, FederationSettings
from fedbucket.protocol.stores import Store
from fedbucket.protocol.visible import escape_invisible
from fedbucket.protocol.weights import layout

log = logging.getLogger(__name__)

_SAMPLED_SHARE = 0.01  # of the examples that all rounds together train on
_SMALL_MODEL_BYTES = 2**17
_MIN_EXAMPLES = 200
_MAX_EXAMPLES = 2000
_MAX_INPUT_VALUES = 2**20
_MAX_SECONDS = 10  # a round has a deadline, and a cloud function a time limit


class ModelComparison:
    """The comparisons of one site in one study.

    Args:
        state: the site's private state. With None, the records stay in memory.
        clock: returns seconds.
        logs_findings: False in a rehearsal, whose result shows them.
        is_deployed: False in a local run, which has no coordinator to ask.
    """

    def __init__(
        self, state: Store | None, clock: Callable[[], float], *, logs_findings: bool = True, is_deployed: bool = True
    ) -> None:
        self._is_deployed = is_deployed
        self._state = state
        self._clock = clock
        self._logs_findings = logs_findings
        self._records: list[ComparisonRecord] = []
        self._has_reported_failure = False

    def run_if_due(self, task: Task, source: str, dataset: Any, assignment: Assignment, client: ClientSettings) -> None:
        """Compare, if this round is due. `dataset` is None for a task that trains itself."""
        study = assignment.settings.name
        try:
            if not self._is_due(assignment):
                return
            record = self._compare(task, source, dataset, assignment, client)
            self._records.append(record)
            if self._logs_findings:
                advice = advise_on_stopping(study) if self._is_deployed else "To stop the run, press Ctrl-C."
                for notice in warn_of_findings([record], advice):
                    log.warning("%s: %s: %s: %s", notice.label, study, client.id, escape_invisible(str(notice)))
            if self._state is not None:
                self._state.create(str(keys.Comparison(study, record.round)), record.to_bytes())
        except Exception as error:  # noqa: BLE001 - the coordinator would see the site stop
            if not self._has_reported_failure:
                log.warning("%s: the comparisons with the global model cannot be read or stored: %r", study, error)
            self._has_reported_failure = True

    def _is_due(self, assignment: Assignment) -> bool:
        settings = assignment.settings
        if assignment.round < find_next_round([record.round for record in self._records], settings):
            return False
        if layout.layout_of(assignment.model).metadata.get(PHASE) == "scales":
            return False
        if self._state is not None:  # another process may have answered earlier rounds
            self._records = read_comparisons(self._state, settings.name, known=self._records)
        return assignment.round >= find_next_round([record.round for record in self._records], settings)

    def _compare(
        self, task: Task, source: str, dataset: Any, assignment: Assignment, client: ClientSettings
    ) -> ComparisonRecord:
        try:
            with leave_no_trace(task, dataset), task.blamed("the comparison"):
                examples = task.data(source, "train") if dataset is None else dataset
                if examples is None:  # the task's own train() reads them, as a Flower app does
                    return ComparisonRecord(round=assignment.round)
                module = task.model(seed=0)
                # A task may build each model around the same layers, whose memory the update still uses.
                shared = module if task.template is None else Module()  # a template's copy shares nothing
                with ModelState(shared, bind_base(task, 0, assignment.model), task.loss).isolate():
                    load_into(module, assignment.model, checks_base=False)
                    size = _choose_sample_size(task, examples, assignment)
                    inputs, predictions = self._observe(task, module, examples, size, client)
                    findings = _judge_layer(module, inputs, assignment.settings)
                return _conclude(assignment, findings, predictions, self._records)
        except Exception as error:  # noqa: BLE001 - whatever the user's code raises
            return _record_failure(assignment.round, error, self._records)

    def _observe(
        self, task: Task, module: Module, dataset: Any, size: int, client: ClientSettings
    ) -> tuple[list[Values], Predictions | None]:
        """Return each batch's inputs to any scaling layer, and the predictions."""
        layer = find_input_scales(module)
        predict = PredictionReader(task, module, client.device)

        def read(batch: Batch) -> tuple[list[Values], Predictions | None]:
            recorded: Recorded = {}
            with nullcontext() if layer is None else record_columns(INPUTS, layer, recorded):
                predictions = predict(batch)
            return [to_values(thin_positions(recorded[INPUTS], batch.rows))] if recorded else [], predictions

        deadline = self._clock() + _MAX_SECONDS

        def is_over() -> bool:
            has_no_rule = layer is None and predict.form == "other"
            return has_no_rule or self._clock() > deadline

        inputs: list[Values] = []
        batches = []
        for values, predictions in map_sample(task, dataset, size, read, client.micro_batch, is_over):
            if sum(part.size for part in inputs) < _MAX_INPUT_VALUES:
                inputs += values
            batches.append(predictions)
        if not batches:
            raise TaskError("no example could be loaded and passed through the model in evaluation mode")
        return inputs, join_predictions(batches)


def _record_failure(round_: int, error: Exception, earlier: Sequence[ComparisonRecord]) -> ComparisonRecord:
    """Return the record of a comparison that failed. Only the first failure is a finding."""
    if any("failure" in record.findings for record in earlier):
        return ComparisonRecord(round=round_)
    finding = f"this site's examples could not be compared with the global model ({error})"
    return ComparisonRecord(round=round_, findings={"failure": finding})


def _conclude(
    assignment: Assignment,
    findings: dict[Topic, str],
    predictions: Predictions | None,
    earlier: Sequence[ComparisonRecord],
) -> ComparisonRecord:
    """Return a round's record, with those findings that are new. One on labels needs a recent confirmation."""
    first = earlier[0] if earlier else ComparisonRecord(round=assignment.round)
    rounds_trained = assignment.round - first.round
    verdict = Verdict({}, {})
    if predictions is not None:
        verdict = judge_labels(predictions, first.scores, is_early=is_early(rounds_trained, assignment.settings))
    suspects = set(verdict.suspects) if can_have_learned(rounds_trained, assignment.settings) else set()
    recent = earlier[-count_confirming(assignment.settings) :]
    if any(suspects.intersection(record.suspects) for record in recent):
        findings = findings | {"labels": verdict.describe()}
    reported = {topic for record in earlier for topic in record.findings}
    return ComparisonRecord(
        round=assignment.round,
        scores=verdict.scores,
        suspects=tuple(sorted(suspects)),
        findings={topic: finding for topic, finding in findings.items() if topic not in reported},
    )


def _judge_layer(module: Module, inputs: Sequence[Values], settings: FederationSettings) -> dict[Topic, str]:
    layer = find_input_scales(module)
    if layer is None or not inputs:
        return {}
    centre, scale, status = map(to_values, (layer.centre, layer.scale, layer.get_buffer(STATUS)))
    return judge_inputs(np.concatenate(inputs), centre, scale, status, settings.train.columns)


def _choose_sample_size(task: Task, dataset: Any, assignment: Assignment) -> int:
    if len(assignment.model) <= _SMALL_MODEL_BYTES and is_narrow_table(task, dataset):
        return _MAX_EXAMPLES  # which a rare outcome needs
    settings = assignment.settings
    trained_on = settings.rounds * settings.train.local_epochs * len(dataset)
    return int(np.clip(_SAMPLED_SHARE * trained_on, _MIN_EXAMPLES, _MAX_EXAMPLES))
