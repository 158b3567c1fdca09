"""The base class of the kinds of model for which clients train a task and the parent averages the weights."""

from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from fedbucket.learners.kind import Description, ModelKind
from fedbucket.learners.prediction.table_model import TableModel
from fedbucket.learners.results.exhibits import Axis, Exhibit, Figure, LinePlot, Point, Series
from fedbucket.learners.results.flow_results import count_absences, describe_flow, read_absences
from fedbucket.learners.results.lenient import as_numbers
from fedbucket.learners.results.stored_notices import store_notices
from fedbucket.learners.results.study import StudyResult
from fedbucket.networks.tasks.failed_training import explain_failed_training
from fedbucket.networks.tasks.few_steps import warn_of_unequal_steps
from fedbucket.networks.tasks.fit_warnings import list_fit_warnings
from fedbucket.networks.tasks.initial_weights import find_adapter, given_weights, read_metadata
from fedbucket.networks.tasks.level_results import LEVEL_SHIFTS, describe_shifts, read_shifts
from fedbucket.networks.tasks.local_rates import chooses_local_rates, group_rates, may_share_moments
from fedbucket.networks.tasks.mean_notices import disclose_moment_weights, note_pretrained_mean, warn_of_plain_mean
from fedbucket.networks.tasks.method_text import describe_training
from fedbucket.networks.tasks.normalisation import describe_treatments, read_treatments
from fedbucket.networks.tasks.pretrained import list_pretrained_notes
from fedbucket.networks.tasks.scale_results import SCALE_FIELDS, describe_scaling, read_scale_fields, tabulate_scales
from fedbucket.networks.tasks.score_results import (
    PRIVATE_SCORE,
    add_private_score,
    disclose_scoring,
    read_private_score,
)
from fedbucket.networks.tasks.tensor_roles import count_noised_weights, list_untrained
from fedbucket.networks.tasks.training_plan import LINEAR_LAYERS, add_training_plan
from fedbucket.protocol.errors import InvalidTensorFile, NotFound, TaskError
from fedbucket.protocol.level import LEVEL, read_level
from fedbucket.protocol.model_file import TableModelFile
from fedbucket.protocol.moment_weights import OWN_TRAINING, PLAIN_MEAN, uses_moment_weights
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.outsiders import read_outsiders
from fedbucket.protocol.privacy.earlier_training import warn_of_continued_training
from fedbucket.protocol.public import BASE, final_reason, make_buffer_metadata, open_model
from fedbucket.protocol.settings.private_score import count_training_rounds
from fedbucket.protocol.stores import Store
from fedbucket.protocol.sums import State, SumRound, Total
from fedbucket.protocol.tuning_record import read_tensor_rates, read_tuning_record
from fedbucket.protocol.weights import layout
from fedbucket.protocol.weights.file import weights_differ

_SHARED_METRICS = {
    "none": "No metrics of local evaluations are shared.",
    "noised": "Each round's local accuracy is shared with noise, within ε.",
}
_OPEN_METRICS = Notice("open-metrics", "Each round's local metrics are shared without noise, outside any guarantee.")


class TaskKind(ModelKind):
    """A task as the parent knows it: weights without code. Each library that can train a task has a subclass."""

    @property
    def plan(self) -> Sequence[SumRound]:
        return ()

    def advance(self, round_: int, state: State, total: Total | None) -> State:
        raise TaskError(f"{self.settings.name} averages trained weights, and has no rounds of sums")

    def initial_model(self, init: Path | None = None) -> bytes:
        if init is None:
            raise TaskError(f"{self.settings.name} needs a task, or a file with its initial weights")
        if find_adapter(init) is not None:
            raise InvalidTensorFile(f"{init}: is a PEFT adapter: pass --task too, to load it into the task's model()")
        weights = given_weights(init)
        if "arr_0" in weights:  # the name that `numpy.savez` gives the first unnamed array
            raise InvalidTensorFile(f"{init}: has numbers in place of names: pass --task, which supplies the names")
        metadata = {"federation": self.settings.name, "round": "0"}
        metadata |= read_metadata(init.read_bytes(), BASE, LINEAR_LAYERS, LEVEL)  # what the weights do not show
        metadata |= make_buffer_metadata(self.settings, list_untrained(self.settings, weights))
        return layout.dump(weights, add_training_plan(self.settings, weights, metadata))

    def describe(self) -> Description:
        table = self.settings.table
        metric_sharing = self.settings.metrics.share
        model = "A PyTorch model or NumPy task"
        if table is not None:
            model = f"{table.task.capitalize()} of {table.target!r} with the {table.model} model"
        scoring = disclose_scoring(self.settings)
        disclosures = (*disclose_moment_weights(self.settings), *scoring)
        if metric_sharing == "open":
            return Description(model, disclosures, notices=(_OPEN_METRICS,))
        if scoring and metric_sharing == "none":
            return Description(model, disclosures)
        return Description(model, (*disclosures, _SHARED_METRICS[metric_sharing]))

    def is_fitted(self, store: Store, round_: int) -> bool:
        try:
            initial_model = open_model(store, self.settings.name, 0)
        except NotFound:  # a bucket may expire old models
            return round_ > 0
        return weights_differ(initial_model, open_model(store, self.settings.name, round_))

    def find_problem(self, store: Store, round_: int) -> str | None:
        if not self.settings.is_self_tuning or round_ == 0:
            return None
        try:
            model = open_model(store, self.settings.name, round_)
        except NotFound:
            return None
        return explain_failed_training(self.settings, model.layout.metadata)

    def read_results(self, store: Store, round_: int) -> dict[str, Any]:
        results: dict[str, Any] = {}
        if round_ == 0:  # the initial model has no results
            return results
        treatments = read_treatments(store, self.settings, round_)  # how batch normalisation layers were handled
        if treatments:
            results["batch_norm"] = treatments
        results |= self._read_fit_results(store, round_)
        if self.settings.table is not None:
            absences = read_absences(store, self.settings, plan=(), round_=round_)
            outsiders = read_outsiders(store, self.settings)
            results |= describe_flow(self.settings, counts=None, absences=absences, outsiders=outsiders)
        return results

    def _read_fit_results(self, store: Store, round_: int) -> dict[str, Any]:
        """Return the notices about the noise and the fit, and what the study has tuned, as fields of the results."""
        # Imported here, because the parent function's package has no client code.
        from fedbucket.client.privacy.noise_level import list_trained_noise_warnings

        model = open_model(store, self.settings.name, round_)
        notices = list_pretrained_notes(model.layout.metadata) + note_pretrained_mean(model.layout.metadata)
        notices += warn_of_plain_mean(self.settings, model.layout)
        if model.layout.metadata.get(PLAIN_MEAN) != OWN_TRAINING:  # a task's own train() may take any steps
            notices += warn_of_unequal_steps(self.settings)
        if self.settings.uses_dp:
            notices += list_trained_noise_warnings(self.settings, count_noised_weights(self.settings, model.layout))
            notices += warn_of_continued_training(store, self.settings)
        if final_reason(model) is not None:
            notices += list_fit_warnings(store, self.settings, round_)
        results: dict[str, Any] = {}
        if self.settings.metrics.private_score and final_reason(model) is not None:
            scoring_rounds = range(count_training_rounds(self.settings), round_)
            absences = count_absences(store, self.settings, plan=(), rounds=scoring_rounds)
            outsiders = read_outsiders(store, self.settings)
            evaluation, score_notices = read_private_score(self.settings, model.layout.metadata, absences, outsiders)
            results[PRIVATE_SCORE] = evaluation.model_dump(mode="json")
            notices = [*score_notices, *notices]
        if notices:
            results |= store_notices(notices)
        record = read_tuning_record(model.layout.metadata)
        if record is not None:
            results["clip_norms"] = {str(number + 1): norm for number, norm in record.clip_norms}
        rates = read_tensor_rates(model.layout.metadata)
        if rates is not None and chooses_local_rates(self.settings):
            results["local_rates"] = group_rates(rates)
            results["shared_moments"] = rates.shared_moments and may_share_moments(self.settings)
        if uses_moment_weights(self.settings, model.layout):
            results["moment_weights"] = True
        level = read_level(model.layout.metadata)
        if level is not None and (shifts := read_shifts(level, self.settings)):
            results[LEVEL_SHIFTS] = shifts
        return results | read_scale_fields(model, partial(open_model, store, self.settings.name, 0))

    def present(self, fields: Mapping[str, Any]) -> StudyResult:
        """Return a result with the methods text and any tuned clip norms. Metrics are recorded per round instead."""
        local_rates = as_numbers(fields.get("local_rates"))
        shared_moments = bool(fields.get("shared_moments"))
        moment_weights = bool(fields.get("moment_weights"))
        methods = tuple(describe_training(self.settings, local_rates, shared_moments, moment_weights))
        if "batch_norm" in fields:
            methods += (describe_treatments(fields["batch_norm"]),)
        details: tuple[Exhibit, ...] = _plot_clip_norms(as_numbers(fields.get("clip_norms")))
        for field, of_targets in SCALE_FIELDS.items():
            scales = fields.get(field)
            if isinstance(scales, list):
                methods += (describe_scaling(scales, self.settings.uses_dp, of_targets=of_targets),)
                details += (tabulate_scales(scales, self.settings.uses_dp, of_targets=of_targets),)
        if isinstance(fields.get(LEVEL_SHIFTS), list):
            methods += (describe_shifts(fields[LEVEL_SHIFTS]),)
        result = StudyResult("Federated model", details=details, methods=methods, last_stage="Used for training")
        return add_private_score(result, self.settings, fields)

    @classmethod
    def load(cls, file: TableModelFile, source: str) -> TableModel:
        raise TaskError(f"{source} is not a table model: load it with fedbucket.load(FILE, TASK)")

    def load_task(self) -> object:
        raise TaskError(f"{self.settings.name} needs a task: name its file, or `table`")


def _plot_clip_norms(clip_norms: Mapping[str, float]) -> tuple[Figure, ...]:
    """Return the figure of a self-tuning study's clip norms, given by round; none without them."""
    points = [Point(int(number), norm) for number, norm in clip_norms.items() if number.isdecimal() and norm > 0]
    if len(points) < 2:
        return ()
    series = Series("Clip norm", tuple(sorted(points)))
    plot = LinePlot("", Axis("Round"), Axis("Clip norm", reference=0.0), (series,))
    note = "One round before training measured the gradients' scale. All clip norms follow from noised statistics."
    return (Figure("clip-norm", "Clip norm by round", (plot,), (note,)),)
