"""Answer a scoring round from a site's held-out examples, and check before the first charge that the site can."""

import logging
import warnings
from collections.abc import Iterator, Sequence, Sized
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import Module
from torch.utils.data import Dataset

from fedbucket.client.assignment import Assignment
from fedbucket.client.device import find_unverified_device
from fedbucket.client.privacy.disposable import Disposable
from fedbucket.client.privacy.noise import NoiseSource
from fedbucket.client.privacy.score_sum import sum_scores
from fedbucket.client.update import Learned
from fedbucket.networks.pytorch.checks.row_independence import has_dependent_held_out_rows
from fedbucket.networks.pytorch.data.collation import load_row
from fedbucket.networks.pytorch.data.layouts import MAX_REFUSED_LAYOUTS, rank_layouts
from fedbucket.networks.pytorch.data.structures import to_device
from fedbucket.networks.pytorch.model_weights.model_building import GlobalModels, build_trial_model
from fedbucket.networks.pytorch.model_weights.weights import find_ties
from fedbucket.networks.pytorch.per_example.general_path import GeneralPath, Row, draw_key
from fedbucket.networks.pytorch.per_example.path_choice import OwnModel, PathChooser
from fedbucket.networks.pytorch.per_example.synthetic_rows import vary_synthetic_rows
from fedbucket.networks.pytorch.privacy.secret_seeds import seed_secretly
from fedbucket.networks.pytorch.private_score.class_probe import ClassProbe
from fedbucket.networks.pytorch.private_score.example_scorer import ExampleScorer
from fedbucket.networks.pytorch.user_task.generators import keep_generators, seed_generators
from fedbucket.networks.pytorch.user_task.held_generators import find_generators, list_task_functions, reseed_secretly
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.networks.tasks.score_vectors import encode_failure
from fedbucket.protocol.clipping import STATISTICS
from fedbucket.protocol.errors import TaskError, UnsupportedModel
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.scoring import FAILED, find_clamped_cells, read_score_record
from fedbucket.protocol.settings import ClientSettings, FederationSettings
from fedbucket.protocol.weights import layout
from fedbucket.tables.rows.encoding import Floats
from fedbucket.wording import join_first_few

log = logging.getLogger(__name__)

_FAILURE_CAUSES = (
    "an output or a score that is not finite, a label beyond the classes, or an outcome other than 0 and 1"
)

SCORED_SPLIT = "scored"  # a script's held-out examples; the split "validation" would also be measured exactly

_ROUNDING_TOLERANCE = 1e-4  # some kernels add in an order that varies
_UNCHARGED = "Nothing was charged or sent"
_ONLY_NOISE = "so this site adds only noise to the study's score"
_DEPENDENT_ROWS = (
    "removing rows changes other held-out rows, so ε would not cover the score. In data(), hold rows out by their "
    f"content, and scale them by public constants. {_UNCHARGED}"
)
_KEEPS_STATE = (
    "the model or its scores keep state from one example to the next, such as a running mean in a global, a class "
    "attribute or a closure. One example could then change the scores of others. Remove that state, and restart Python "
    f"to discard what it holds. {_UNCHARGED}"
)


class SiteScorer:
    """The scoring rounds of one client. Of the `training` examples, its methods use only the shapes."""

    def __init__(self, client: ClientSettings, models: GlobalModels, uniforms: NoiseSource) -> None:
        self._client = client
        self._models = models
        self._uniforms = uniforms
        self._has_found_state = False
        self._warned: set[tuple[str, str]] = set()  # (study, topic)

    def check(self, task: Task, source: str, training: Dataset[Any], settings: FederationSettings) -> list[str]:
        """Return warnings, or raise TaskError if the site could not be scored. The model sees no real example."""
        if not settings.metrics.private_score:
            return []
        held_out = _load_held_out(task, source, settings)
        count = 0 if held_out is None else len(held_out)
        declared = settings.declared(self._client.id).examples
        if count > declared:
            raise UnsupportedModel(
                f"{task.path}: expected at most {declared} held-out examples, the number declared for training, got "
                f"{count}: hold out fewer. {_UNCHARGED}"
            )
        is_users_task = not settings.is_external and settings.table is None
        if is_users_task and has_dependent_held_out_rows(task, source):
            raise UnsupportedModel(f"{task.path}: {_DEPENDENT_ROWS}")
        remedy = "pass held_out= to round.train()" if settings.is_external else "data() must give a 'validation' split"
        notes = [] if count else [f"there are no held-out examples, {_ONLY_NOISE}: {remedy}"]
        if held_out is not None or not settings.is_external:  # a refusal must not reveal whether there are examples
            _require_agreed_scores(task, settings)
            with keep_generators():
                notes += self._try_synthetic_rows(task, training, settings)
        return notes

    def answer(self, task: Task, source: str, training: Dataset[Any], assignment: Assignment) -> Learned:
        """Return a scoring round's update, before noise. Neither an example nor their number can make it fail."""
        settings = assignment.settings
        names = settings.metrics.scores
        edges = read_score_record(settings, layout.layout_of(assignment.model).metadata).edges
        held_out = _load_held_out(task, source, settings)
        if held_out is None:
            held_out = ()
        if names and not hasattr(task.module, "scores"):
            self._warn_once(settings, "missing", f"the agreed scores {list(names)} are missing, {_ONLY_NOISE}")
            held_out = ()
        elif not len(held_out):
            self._warn_once(settings, "empty", f"there are no held-out examples, {_ONLY_NOISE}")

        module, own_model = self._models.build(task, settings, assignment.model)
        assert own_model is not None, "a study with scoring rounds protects examples"
        steps = {name: np.zeros(weight.shape) for name, weight in module.named_parameters() if weight.requires_grad}
        chooser = PathChooser(GeneralPath(module.to(self._client.device), task.loss, own_model.load_base), own_model)
        with keep_generators():
            like = next(rank_layouts(task, training, self._client.device, chooser.accepts, chooser.fits))
        rows = list(vary_synthetic_rows(like))
        scorer = ExampleScorer(task, module, own_model, names, edges)
        with keep_generators(), self._watch_state(task, scorer, rows):
            statistics = self._sum_examples(task, scorer, held_out, assignment)
        difference = Disposable({**steps, STATISTICS: statistics})
        return Learned(
            difference, tied=find_ties(module), unverified_device=find_unverified_device(self._client.device)
        )

    def _sum_examples(self, task: Task, scorer: ExampleScorer, held_out: Any, assignment: Assignment) -> Floats:
        assert assignment.mechanism is not None, "only a private study has scoring rounds"
        seed_secretly(self._uniforms)
        reseed_secretly(find_generators(held_out, list_task_functions(task.module)), self._uniforms)
        key = draw_key()
        settings = assignment.settings
        names = settings.metrics.scores
        causes = []
        clamped = np.zeros(len(names), np.int64)

        def describe(index: int) -> Floats:
            try:
                seed_generators(key + b"/load/%d" % index, ())  # the previous example may have seeded them
                inputs, targets, _ = load_row(task, held_out, index)
                vector = scorer.describe(to_device((inputs, targets), self._client.device), key + b"/%d" % index)
            except (Exception, SystemExit) as error:  # noqa: BLE001 - a failed round would reveal the example
                causes.append(repr(error))
                return encode_failure(len(names))
            if vector[FAILED]:
                causes.append(_FAILURE_CAUSES)
            clamped[vector[find_clamped_cells(len(names))] > 0] += 1
            return vector

        statistics = sum_scores(describe, len(held_out), assignment.mechanism, self._uniforms)
        if causes:
            message = f"{len(causes)} held-out examples failed, and score 0. The last cause was {causes[-1]}"
            self._warn_once(settings, "failed", message)
        for name, examples in zip(names, clamped, strict=True):
            if examples:
                message = f"{name!r} was clamped to [0, 1] for {examples} of the held-out examples, which biases it"
                self._warn_once(settings, f"clamped {name}", message)
        return statistics

    def _try_synthetic_rows(self, task: Task, training: Dataset[Any], settings: FederationSettings) -> list[str]:
        """Return the warnings of the first layout that can be scored. One suffices: an example that fails scores 0."""
        module, own_model = build_trial_model(task, settings, self._client.device)
        chooser = PathChooser(GeneralPath(module, task.loss, own_model.load_base), own_model)
        refusals: list[UnsupportedModel] = []
        for like in rank_layouts(task, training, self._client.device, chooser.accepts, chooser.fits):
            if refusals and not chooser.accepts(like):  # such a layout would pass without being scored
                continue
            try:
                return self._try_layout(task, module, own_model, like, settings)
            except UnsupportedModel as error:
                if self._has_found_state:
                    raise
                refusals.append(error)
            if len(refusals) == MAX_REFUSED_LAYOUTS:
                break
        raise refusals[0]

    def _try_layout(
        self, task: Task, module: Module, own_model: OwnModel, like: Row, settings: FederationSettings
    ) -> list[str]:
        """Return warnings; raise UnsupportedModel if scoring keeps state, or fails on every synthetic row and class."""
        rows = list(vary_synthetic_rows(like))
        scorer = ExampleScorer(task, module, own_model, settings.metrics.scores)
        outputs_only = ExampleScorer(task, module, own_model, names=())
        errors = []
        with self._watch_state(task, scorer, rows) as classes, warnings.catch_warnings(action="ignore"):
            failing = classes.list_failing_labels() if classes else []
            accepted = [row for row in rows if outputs_only.sketch(row) is not None]
            for row in accepted:
                try:
                    scorer.describe(row, b"trial")
                except Exception as error:  # noqa: BLE001 - a user's function can raise anything
                    errors.append(str(error) if isinstance(error, TaskError) else f"scores() raised {error!r}")
        scores_a_class = classes is not None and len(failing) < len(classes.labels)
        if accepted and len(errors) == len(accepted) and not scores_a_class:
            raise UnsupportedModel(f"{task.path}: private_score: {errors[-1]}. {_UNCHARGED}")
        if failing and scores_a_class:
            labels = join_first_few([str(label) for label in failing])
            return [f"scores() raised an error for these labels: {labels}. Held-out examples that fail score 0"]
        return []

    @contextmanager
    def _watch_state(self, task: Task, scorer: ExampleScorer, rows: Sequence[Row]) -> Iterator[ClassProbe | None]:
        """Raise UnsupportedModel, now and ever after, if the block or their order changes synthetic rows' scores."""
        with warnings.catch_warnings(action="ignore"):
            before = [scorer.sketch(row) for row in rows]
            classes = scorer.probe_classes(rows)
            classes_before = classes.sketch(backwards=False) if classes else []
        yield classes
        with warnings.catch_warnings(action="ignore"):
            classes_after = classes.sketch(backwards=True) if classes else []
            after = [scorer.sketch(row) for row in reversed(rows)][::-1]
        if self._has_found_state or not all(map(_agree, before + classes_before, after + classes_after, strict=False)):
            self._has_found_state = True
            raise UnsupportedModel(f"{task.path}: {_KEEPS_STATE}")

    def _warn_once(self, settings: FederationSettings, topic: str, message: str) -> None:
        if (settings.name, topic) in self._warned:
            return
        self._warned.add((settings.name, topic))
        log.warning("%s", Notice("no-evaluation", f"{self._client.id}: {message}").line)


def _load_held_out(task: Task, source: str, settings: FederationSettings) -> Sized | None:
    """Return all held-out examples; None without that split. `Task.data` would raise if all of them fail."""
    split = SCORED_SPLIT if settings.is_external else "validation"
    with task.blamed(f"data({source!r}, {split!r})"):
        held_out = task.module.data(source, split)
    if held_out is None:
        return None
    if not isinstance(held_out, Sized) or not hasattr(held_out, "__getitem__"):
        raise TaskError(f"{task.path}: data() returned {type(held_out).__name__}, expected a Dataset with a length")
    return held_out


def _require_agreed_scores(task: Task, settings: FederationSettings) -> None:
    names = list(settings.metrics.scores)
    has_scores = hasattr(task.module, "scores")
    if names and not has_scores:
        remedy = "pass them as scores=" if settings.is_external else "define scores(output, target)"
        raise UnsupportedModel(f"{task.path}: the study has agreed on the scores {names}: {remedy}. {_UNCHARGED}")
    if has_scores and not names:
        raise UnsupportedModel(
            f"{task.path}: has scores, but the study names none in metrics.scores: remove them, or ask for a study "
            f"that names them. {_UNCHARGED}"
        )


def _agree(first: Tensor | None, second: Tensor | None) -> bool:
    if first is None or second is None:
        return first is second
    if first.shape != second.shape:
        return False
    return torch.allclose(first, second, rtol=_ROUNDING_TOLERANCE, atol=_ROUNDING_TOLERANCE**2, equal_nan=True)
