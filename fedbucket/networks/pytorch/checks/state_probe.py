"""Detect state that a round's real examples leave in a script's model or loss, where fedbucket cannot reset it.

The preflight misses state that changes only after a warm-up, or only for real values. So the gradients of synthetic
rows are compared before and after each round. Without such state, the outcome does not depend on the examples.

The probe costs 14 gradients, and four more for a model with its own code. Library code keeps no such state, so it is
probed only in a few rounds.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from torch import Tensor
from torch.backends import cudnn
from torch.nn import Module
from torch.utils.data import Dataset

from fedbucket.networks.pytorch.checks.library_code import is_library_code
from fedbucket.networks.pytorch.checks.state_checks import sketch_gradients, sketches_differ
from fedbucket.networks.pytorch.data.layouts import rank_layouts
from fedbucket.networks.pytorch.per_example.general_path import Row
from fedbucket.networks.pytorch.per_example.path_choice import OwnModel, PathChooser
from fedbucket.networks.pytorch.per_example.synthetic_rows import vary_synthetic_rows
from fedbucket.networks.pytorch.user_task.generators import keep_generators
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.errors import UnsupportedModel

_FIRST_PROBED_ROUNDS = 3
_KEEPS_STATE = (
    "the model or its loss keeps state from one example to the next, such as a running mean in a global, a class "
    "attribute or a closure. Clipping then cannot bound an example's effect. Remove that state, and restart Python to "
    "discard what it holds. Nothing was charged or sent"
)


def is_probed_in_rehearsal(round_: int, rounds: int) -> bool:
    """Return whether a rehearsal probes a round. It releases nothing, and the probe can cost more than training."""
    return round_ < _FIRST_PROBED_ROUNDS or round_ == rounds - 1


class StateProbe:
    """Watches the rounds of one model and loss. A refusal is final, because the state may hold real examples."""

    def __init__(self, device: str) -> None:
        self._device = device
        self._has_refused = False
        self._passed_rounds = 0

    def is_due(self, task: Task, module: Module, *, is_last_round: bool) -> bool:
        """Return whether a real site must probe a round. That depends on no example."""
        if self._has_refused or is_last_round or self._passed_rounds < _FIRST_PROBED_ROUNDS:
            return True
        own_loss = task.module.loss if task.has_own_loss else None
        return not is_library_code(module, own_loss)

    @contextmanager
    def watch(self, task: Task, module: Module, own_model: OwnModel, dataset: Dataset[Any]) -> Iterator[None]:
        """Raise UnsupportedModel if the `with` block changes the gradients of synthetic rows.

        Args:
            dataset: the real examples. Only their shapes are used.
        """
        if self._has_refused:
            raise UnsupportedModel(f"{task.path}: {_KEEPS_STATE}")
        rows = self._make_rows(task, module, own_model, dataset)
        varied_rows = rows[-2:]  # of ordinary and of large values
        before = [
            *_sketch_in_other_mode(task, module, own_model, varied_rows),
            *_sketch_at_initial_weights(task, module, own_model, rows),
        ]
        yield
        # The reverse order also reveals state that lasts for only a few examples.
        after = [
            *_sketch_at_initial_weights(task, module, own_model, rows[::-1]),
            *_sketch_in_other_mode(task, module, own_model, varied_rows[::-1]),
        ]
        if any(map(sketches_differ, before, reversed(after), strict=False)):
            self._has_refused = True
            raise UnsupportedModel(f"{task.path}: {_KEEPS_STATE}")
        self._passed_rounds += 1

    def _make_rows(self, task: Task, module: Module, own_model: OwnModel, dataset: Dataset[Any]) -> list[Row]:
        chooser = PathChooser(own_model.make_general_path(module, task.loss), own_model)
        with keep_generators():
            like = next(rank_layouts(task, dataset, self._device, chooser.accepts, chooser.fits))
        # Keep repeated rows, as of tokens: they follow different rows, and show state that acts only now and then.
        return list(vary_synthetic_rows(like))


def _sketch_at_initial_weights(
    task: Task, module: Module, own_model: OwnModel, rows: Sequence[Row]
) -> list[Tensor | None]:
    """Sketch the rows' gradients at the script's own weights. The parent's weights could hide the state."""
    general = own_model.make_general_path(module, task.loss)
    return sketch_gradients(general, rows, weights=own_model.tensors)


def _sketch_in_other_mode(task: Task, module: Module, own_model: OwnModel, rows: Sequence[Row]) -> list[Tensor | None]:
    """Sketch rows in the mode that this round does not use. What training writes, a level round could read."""
    if is_library_code(module):
        return []
    modes = {layer: layer.training for layer in module.modules()}
    other_mode = not module.training
    uses_cudnn = cudnn.enabled
    try:
        cudnn.enabled = False  # it cannot differentiate a recurrent layer in evaluation mode
        for layer in modes:
            layer.training = other_mode
        return _sketch_at_initial_weights(task, module, own_model, rows)
    finally:
        cudnn.enabled = uses_cudnn
        for layer, mode in modes.items():
            layer.training = mode
