"""Turn one held-out example into its vector (`networks.tasks.score_vectors`), in isolation from all others.

Without scores of the study's own, an example's shapes and the loss decide whether it has a risk or a class. No other
example takes part in that decision.
"""

import math
from collections.abc import Mapping, Sequence
from functools import cache, partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn import Module

from fedbucket.networks.pytorch.data.classes import IGNORED, align_classes, predicts_next_token, tally_rows
from fedbucket.networks.pytorch.data.hugging_face import call_on_output
from fedbucket.networks.pytorch.data.object_graph import replace_tensors
from fedbucket.networks.pytorch.data.structures import call_model, list_tensors
from fedbucket.networks.pytorch.metrics.risks import RiskScale, find_scores
from fedbucket.networks.pytorch.per_example.general_path import GeneralPath, Row
from fedbucket.networks.pytorch.per_example.non_raising import ValueCheck
from fedbucket.networks.pytorch.per_example.path_choice import OwnModel, PathChooser
from fedbucket.networks.pytorch.private_score.class_probe import ClassProbe
from fedbucket.networks.pytorch.private_score.own_scores import join_scores, order_scores
from fedbucket.networks.pytorch.user_task.loss_probe import LossProbe
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.networks.tasks.score_vectors import encode_accuracy, encode_risks, encode_scores
from fedbucket.protocol.errors import TaskError
from fedbucket.tables.rows.encoding import Floats

_TRIAL_KEY = b"score"  # gives every trial the same random numbers
_NO_MEASURE = (
    "the model and its loss predict neither a class nor a risk. Create the study with scores of your own between 0 and "
    "1 (scores=, or --score NAME), such as whether an error is within a tolerance"
)


class _Prediction(NamedTuple):
    """An example's outputs and targets. `container` is the class that held the outputs as its "logits", if any."""

    outputs: Tensor
    targets: Tensor
    container: Any
    predicts_next: bool


class _Form(NamedTuple):
    """A tensor without its values."""

    shape: tuple[int, ...]
    dtype: torch.dtype


class ExampleScorer:
    """Scores examples with a module in evaluation mode. Use it within `keep_generators`.

    Args:
        names: the setting `metrics.scores`.
        edges: the round's bins of risk.
    """

    def __init__(
        self, task: Task, module: Module, own_model: OwnModel, names: Sequence[str], edges: Sequence[float] = ()
    ) -> None:
        self._task = task
        self._own_model = own_model
        self._names = names
        self._edges = edges
        self._scores = join_scores(getattr(task.module, "scores", None)) if names else None
        self._general = GeneralPath(module.eval(), self._scores or task.loss, own_model.load_base)
        self._chooser = PathChooser(self._general, own_model)
        self._find_scale = cache(self._try_loss)

    def describe(self, row: Row, key: bytes) -> Floats:
        """Return an example's vector, or raise its error. `key` seeds its random numbers."""
        row = self._chooser.drop_if_too_large(row, with_gradient=False)
        result = self._general.run(self._apply, row, key)
        if result is None:
            assert self._general.error is not None, "only an error leaves no result"
            raise self._general.error
        if not isinstance(result, _Prediction):
            return encode_scores(result)
        outputs = result.outputs
        targets = result.targets
        if _may_be_risks(outputs, targets):
            forms = (_Form(tuple(tensor.shape), tensor.dtype) for tensor in (outputs, targets))
            scale = self._find_scale(result.container, *forms)
            if scale is not None:
                risks = scale.to_risk(outputs.double().reshape(len(targets), -1))
                return encode_risks(risks.numpy(), targets.double().reshape(-1).numpy(), self._edges)
        return _describe_classes(result)

    def sketch(self, row: Row) -> Tensor | None:
        """Return a synthetic row's outputs and unclamped scores, at the site's own weights; None if it fails."""

        def apply_own_weights(inputs: Any, targets: Any) -> Tensor:
            self._general.replace_weights(self._own_model.tensors)
            with torch.no_grad():
                output = call_model(self._general.model, inputs)
                parts = list_tensors(output)
                if self._scores is not None:
                    parts.append(
                        torch.from_numpy(order_scores(call_on_output(self._scores, output, targets), self._names))
                    )
            return torch.cat([part.cpu().double().reshape(-1) for part in parts])

        return self._general.run(apply_own_weights, row, _TRIAL_KEY)

    def probe_classes(self, rows: Sequence[Row]) -> ClassProbe | None:
        """Return a probe of the study's own scores; None without such scores, or if the model accepts no row."""
        if self._scores is None:
            return None

        @torch.no_grad()
        def predict(inputs: Any, targets: Any) -> tuple[Any, Any]:
            self._general.replace_weights(self._own_model.tensors)
            return replace_tensors(Tensor.clone, call_model(self._general.model, inputs)), targets

        predictions = [self._general.run(predict, row, _TRIAL_KEY) for row in rows]
        accepted = [prediction for prediction in predictions if prediction is not None]
        return ClassProbe(self._scores, self._names, accepted) if accepted else None

    @torch.no_grad()
    def _apply(self, inputs: Any, targets: Any) -> Floats | _Prediction:
        with ValueCheck():
            output = call_model(self._general.model, inputs)
            if self._scores is not None:
                return order_scores(call_on_output(self._scores, output, targets), self._names)
        outputs = find_scores(output)
        if not isinstance(outputs, Tensor) or not isinstance(targets, Tensor):
            raise TaskError(_NO_MEASURE)
        container = type(output) if isinstance(output, Mapping) else None
        predicts_next = predicts_next_token(self._general.model, inputs)
        return _Prediction(outputs.detach().to("cpu", copy=True), targets.cpu(), container, predicts_next)

    def _try_loss(self, container: Any, outputs: _Form, targets: _Form) -> RiskScale | None:
        """Return the scale on which the loss reads such outputs as risks. It gets no values, so it can be cached."""
        device = next(self._general.model.parameters()).device
        with device:
            zeros = [torch.zeros(form.shape, dtype=form.dtype) for form in (outputs, targets)]
            return self._general.run(partial(_find_scale, self._task, container), (zeros[0], zeros[1]), _TRIAL_KEY)


def _may_be_risks(outputs: Tensor, targets: Tensor) -> bool:
    if targets.ndim == 0 or targets.numel() != len(targets):
        return False
    has_two_classes = outputs.shape == (len(targets), 2) and not targets.is_floating_point()
    return has_two_classes or outputs.numel() == len(targets)


def _find_scale(task: Task, container: Any, outputs: Tensor, targets: Tensor) -> RiskScale | None:
    output = container(logits=outputs) if container else outputs
    probe = LossProbe(task.loss, output, targets)
    scale = probe.find_risk_scale()
    if scale is None or outputs.numel() != len(targets):
        return scale
    # A squared error also estimates a mean above 1. Only the private targets could tell it from a model of risks.
    return None if probe.estimates(torch.full_like(targets, 2), 0.5, scale.to_output) else scale


def _describe_classes(prediction: _Prediction) -> Floats:
    """Return the vector of the share of an example's labels that are predicted correctly."""
    output = {"logits": prediction.outputs} if prediction.container else prediction.outputs
    aligned = align_classes(output, prediction.targets, prediction.predicts_next)
    if aligned is None or prediction.targets.is_floating_point():
        raise TaskError(_NO_MEASURE)
    outputs, labels = aligned
    labels = labels.long()
    correct, counted = tally_rows(outputs, labels).sum(dim=0).tolist()
    has_known_class = ((labels >= 0) & (labels < outputs.shape[1])).any()
    has_failed = outputs.isnan().any() or not has_known_class
    share = math.nan if has_failed else correct / max(1, counted)
    vector = encode_accuracy(share, labels[labels != IGNORED].numpy())
    return vector if counted else np.zeros_like(vector)  # an example without a label has nothing to score
