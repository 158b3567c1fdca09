"""Score, compare and personalise the model of a PyTorch task at one site.

`comparisons.evaluator.Evaluator` defines this interface, and documents the methods that have no docstring here.
"""

import logging
from collections.abc import Iterator, Sequence, Sized
from contextlib import contextmanager, suppress
from math import inf, nan
from typing import Any, Self, cast

import numpy as np
from torch.nn import Module
from torch.utils.data import ConcatDataset, Dataset

from fedbucket.comparisons.baselines.networks.convergence import (
    baseline_training_settings,
    train_to_convergence,
)
from fedbucket.comparisons.baselines.networks.rival_steps import RivalSetup, choose_batch_size
from fedbucket.comparisons.baselines.networks.rivals import train_rival
from fedbucket.comparisons.baselines.networks.work import Allowance, limit_steps
from fedbucket.comparisons.cross_validation import Indices
from fedbucket.comparisons.evaluator import Evaluator
from fedbucket.comparisons.personalization.networks.adaptation import find_persons, personalize_module
from fedbucket.comparisons.personalization.personalized import Personalized
from fedbucket.learners.prediction.table_model import Predictor
from fedbucket.learners.results.scores import ConstantScores, Scores
from fedbucket.networks.pytorch.checks.similar_examples import warn_of_similar_examples
from fedbucket.networks.pytorch.kind import NeuralKind
from fedbucket.networks.pytorch.local_epochs.accumulation import limit_micro_batch
from fedbucket.networks.pytorch.metrics.all_scores import score_constant, score_task
from fedbucket.networks.pytorch.metrics.constant import is_language_model
from fedbucket.networks.pytorch.metrics.evaluation import evaluate_checked, predict_groups
from fedbucket.networks.pytorch.metrics.omissions import collect_omissions
from fedbucket.networks.pytorch.metrics.scoring import score_output
from fedbucket.networks.pytorch.model_weights.model_building import bind_base
from fedbucket.networks.pytorch.model_weights.pretrained_layers import is_untrained
from fedbucket.networks.pytorch.model_weights.weights import load_into
from fedbucket.networks.pytorch.privacy.batch_norm import hold_statistics
from fedbucket.networks.pytorch.privacy.gradient_norms import measure_gradient_norms
from fedbucket.networks.pytorch.scaling.placement import add_input_scaling
from fedbucket.networks.pytorch.site import NeuralSite
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.networks.tasks.training_plan import can_add_scaling
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.records import Metrics
from fedbucket.protocol.settings import TrainSettings
from fedbucket.tables.rows.columns import read_split
from fedbucket.tables.rows.encoding import range_ends
from fedbucket.tables.rows.training_rows import read_all_rows

log = logging.getLogger(__name__)


class NeuralEvaluator(Evaluator[Module]):
    """Scores a PyTorch task's modules, and trains its baselines and personalised models."""

    kind: NeuralKind
    site: NeuralSite

    def __init__(self, kind: NeuralKind, site: NeuralSite) -> None:
        super().__init__(kind, site)
        self._device = site.access.client.device
        self._reported_omissions: set[str] = set()

    @property
    def _task(self) -> Task:
        return self.kind.load_task()

    def check_test_set(self, test: str) -> None:
        # Skip a task's own metrics, because they may be undefined for an untrained model.
        evaluate = predict_groups if self._task.has_own_metrics else evaluate_checked
        evaluate(self._task, self._open_initial_module(), self._test_set(test), self._device)

    def _open_initial_module(self) -> Module:
        """Return an untrained module that fills missing inputs if the study's does."""
        module = self.kind.open_module()
        if can_add_scaling(self.settings) and is_untrained(module, self.settings.strategy.pretrained):
            module = self._task.model(seed=0)  # the kind's module is reused for other models
            add_input_scaling(self._task, module, self.settings)
        return module

    def list_similarity_notices(self, test: str | None = None) -> list[Notice]:
        if self.settings.table is not None:  # a table names its persons in a column, and has its own checks
            return []
        datasets: dict[str, Dataset[Any] | None] = {}
        with suppress(TaskError):  # a task with its own train() may have no such split
            if test is None:
                datasets["training"] = self.site.read_examples()
        with suppress(TaskError):
            datasets["held-out" if test is None else "test"] = self._evaluation_rows(test)
        with self._task.blamed("data()"):
            return warn_of_similar_examples(datasets)

    def open_model(self, data: bytes) -> Module:
        module = self.kind.open_module()
        load_into(module, data)
        return module

    def score(self, model: Module, test: str | None = None) -> Scores | None:
        rows = self._evaluation_rows(test)
        if rows is None:
            return None
        with self._naming_omissions():
            return score_task(self._task, model, rows, self._device)

    @contextmanager
    def _naming_omissions(self) -> Iterator[None]:
        """Report each figure that the block could not compute, unless this site has done so before."""
        with collect_omissions() as omissions:
            yield
        for notice in omissions:
            if notice.sentence not in self._reported_omissions:
                self._reported_omissions.add(notice.sentence)
                self._report_omission(notice)

    def _report_omission(self, notice: Notice) -> None:
        log.warning("%s: %s", self.id, notice)

    def score_predictor(self, model: Predictor, test: str | None = None) -> Scores | None:
        """Score a table model by the task's metrics, after converting its outputs to the network's scale."""
        dataset = self._evaluation_rows(test)
        table = self.site.schema
        if dataset is None or table is None:
            return None
        if test:
            rows = read_all_rows(test, table)
        else:
            rows = read_split(self.site.source, table).held_out
        # `dataset` stops at the declared number of examples, so it may be shorter than `rows`.
        outputs = model.outputs(rows.values)[: len(cast(Sized, dataset))]
        if table.classes:
            log_probabilities = np.log(np.maximum(outputs, np.finfo(np.float64).tiny))  # avoids log(0)
            return score_output(self._task, dataset, log_probabilities)
        low, high = range_ends(table.columns[table.target])
        unclipped = 2 * (outputs - low) / (high - low) - 1  # map the agreed range to [−1, 1]
        scaled = np.clip(unclipped, -1, 1)
        return score_output(self._task, dataset, scaled)

    def measure(self, model: Module, test: str) -> Metrics:
        metrics, is_finite = evaluate_checked(self._task, model, self._test_set(test), self._device)
        if not is_finite:  # the model has diverged
            return dict.fromkeys(metrics, nan)
        return metrics

    def score_constant(self, others: Sequence[Self] = (), test: str | None = None) -> ConstantScores | None:
        rows = self._evaluation_rows(test)
        if rows is None:
            return None
        module = self.kind.open_module()
        if is_language_model(self._task, module, rows, self._device):
            return None
        fitted_rows = rows
        if self.kind.settings.table is not None:  # as for every other table model
            fitted_rows = ConcatDataset([each.site.read_examples() for each in (self, *others)])
        with self._naming_omissions():
            return score_constant(self._task, module, fitted_rows, rows, self._device)

    def fit_rival(
        self,
        initial: bytes | None = None,
        others: Sequence[Self] = (),
        seconds: float = inf,
        train: TrainSettings | None = None,
    ) -> tuple[Module, bool]:
        """Tune a baseline on the rows of this site and `others`. With `train`, train it to convergence instead."""
        sites = [each.site for each in (self, *others)]
        datasets = [site.read_examples() for site in sites]
        settings = train or baseline_training_settings(self.settings, [site.id for site in sites])
        settings = limit_micro_batch(settings, self.site.access.client.micro_batch)
        allowance = Allowance.in_study(seconds, self.settings)
        if train is not None:
            seed = self.settings.train.seed
            rows: Dataset[Any] = ConcatDataset(datasets)
            limit = limit_steps(self._task, self._task.model(seed), rows, self._device, allowance, settings.batch_size)
            module = train_to_convergence(self._task, datasets, settings, seed, self._device, limit, initial)
            return module, limit.is_over
        setup = RivalSetup(
            settings, self._device, initial, self._number_persons(sites, datasets), self.settings.strategy.pretrained
        )
        return train_rival(self._rival_task, ConcatDataset(datasets), allowance, setup)

    @property
    def _rival_task(self) -> Task:
        return self._task

    def _number_persons(self, sites: Sequence[NeuralSite], datasets: Sequence[Dataset[Any]]) -> Indices | None:
        """Return a number for the person of each of the sites' rows, if a table names persons."""
        numbers = []
        for index, (site, dataset) in enumerate(zip(sites, datasets, strict=True)):
            persons = find_persons(self._task, site.source, self.settings.table)
            if persons is None:
                return None
            numbers.append(len(sites) * persons[: len(cast(Sized, dataset))] + index)
        return np.concatenate(numbers)

    def measure_gradient_norms(self, data: bytes, max_examples: int) -> list[float]:
        module = self._task.model(seed=0)
        load_into(module, data)
        # As in private training, batch normalisation uses its stored statistics instead of those of the batch.
        hold_statistics(module, self.settings.train.batch_norm, self.settings.strategy.pretrained)
        rows = self.site.read_examples()
        load_base = bind_base(self._task, seed=0, model=data)  # a function that reloads the frozen weights
        return measure_gradient_norms(self._task, module, rows, max_examples, self._device, load_base=load_base)

    def personalize(self, data: bytes, seconds: float = inf) -> tuple[Personalized, Module]:
        """Adapt the global model in `data` to this site's training rows. Return the result and its module."""
        module = self._task.model(seed=0)
        train = limit_micro_batch(self.settings.train, self.site.access.client.micro_batch)
        batch_sizes = [size for size in (train.batch_size, train.micro_batch) if size]
        batch_size = choose_batch_size(min(batch_sizes, default=None))
        rows = self.site.read_examples()
        allowance = Allowance.in_study(seconds, self.settings)
        limit = limit_steps(self._rival_task, module, rows, self._device, allowance, batch_size)
        personalized = personalize_module(
            self._rival_task,
            module,
            data,
            rows,
            persons=find_persons(self._task, self.site.source, self.settings.table),
            batch_size=batch_size,
            device=self._device,
            is_overdue=limit.count_step,
        )
        return personalized, module

    def _evaluation_rows(self, test: str | None) -> Dataset[Any] | None:
        """Return the test set `test` or, without one, the site's held-out rows; None if no rows are held out."""
        if test is not None:
            return self._test_set(test)
        held_out = self._task.data(self.site.source, "validation", self.settings.declared(self.id).validation_examples)
        if held_out is None or len(cast(Sized, held_out)) == 0:
            return None
        return held_out

    def _test_set(self, test: str) -> Dataset[Any]:
        dataset = self._task.data(test, "test")
        if dataset is None:
            raise TaskError(
                f"{self._task.path}: data({test!r}, 'test') returned None; local.toml names it as the test set"
            )
        return dataset
