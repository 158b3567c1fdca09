"""Try a study's own scores on every class that the model's output has. No real value is used.

A score may keep state, or fail, for one class only. The model runs once per synthetic row, and not once per class.
"""

import math
from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from fedbucket.networks.pytorch.data.classes import align_classes
from fedbucket.networks.pytorch.data.hugging_face import call_on_output
from fedbucket.networks.pytorch.data.object_graph import replace_tensors
from fedbucket.networks.pytorch.data.structures import list_tensors
from fedbucket.networks.pytorch.per_example.general_path import GeneralPath
from fedbucket.networks.pytorch.private_score.own_scores import ScoreFunction, order_scores

_TRIAL_KEY = b"classes"
_SEPARATE_CLASSES = 256  # with more classes, as in a vocabulary, a target of many labels holds several at once


class ClassProbe:
    """Calls `scores` with each synthetic output and each class. Use it within `keep_generators`.

    Args:
        predictions: the output and the targets of each synthetic row that the model accepts; at least one.

    Attributes:
        labels: the first label of each target that is tried.
    """

    def __init__(self, scores: ScoreFunction, names: Sequence[str], predictions: Sequence[tuple[Any, Any]]) -> None:
        self._scores = scores
        self._names = names
        self._predictions = predictions
        self._general = GeneralPath(nn.Identity(), scores)  # resets the state that a real round resets too
        output, targets = predictions[0]
        self._classes = _count_classes(output, targets)
        self._output_shapes = {tensor.shape for tensor in list_tensors(output)}
        positions = min((tensor.numel() for tensor in list_tensors(targets)), default=1)
        fewest_targets = math.ceil(self._classes / max(1, positions))
        self.labels = range(max(fewest_targets, min(self._classes, _SEPARATE_CLASSES)))

    def sketch(self, *, backwards: bool) -> list[Tensor | None]:
        """Return the scores of all trials, with None for a failure. `backwards` reverses only the order of calls."""
        step = -1 if backwards else 1
        trials = [(label, prediction) for label in self.labels for prediction in self._predictions]
        return [self._try(*trial) for trial in trials[::step]][::step]

    def list_failing_labels(self) -> list[int]:
        """Return the labels for which the scores raise an error with every output."""
        return [label for label in self.labels if all(self._try(label, pair) is None for pair in self._predictions)]

    def _try(self, label: int, prediction: tuple[Any, Any]) -> Tensor | None:
        output, targets = prediction
        labelled = replace_tensors(partial(self._relabel, label), targets)
        return self._general.run(self._score, (output, labelled), _TRIAL_KEY)

    @torch.no_grad()
    def _score(self, output: Any, targets: Any) -> Tensor:
        return torch.from_numpy(order_scores(call_on_output(self._scores, output, targets), self._names))

    def _relabel(self, label: int, target: Tensor) -> Tensor:
        stride = len(self.labels)
        has_column_per_class = target.shape in self._output_shapes and target.shape[1:2] == (self._classes,)
        if has_column_per_class:
            indicators = torch.zeros_like(target)
            indicators[:, label::stride] = 1
            return indicators
        labels = (label + stride * torch.arange(target.numel())) % self._classes
        return labels.reshape(target.shape).to(target)


def _count_classes(output: Any, targets: Any) -> int:
    """Return the most classes that a part of the output can have. A single output stands for two."""
    aligned = align_classes(output, targets)
    if aligned is not None:
        scores, _ = aligned
        return scores.shape[1]
    counts = [2]
    for part in list_tensors(output):
        alignments = [align_classes(part, target) for target in list_tensors(targets)]
        fitting = [scores.shape[1] for scores, _ in filter(None, alignments)]
        counts += fitting or [part.shape[1] if part.ndim > 1 else part.numel()]
    return max(counts)
